/*
 * Keeps a queue of replies. See transport_replies.h.
 */
#include "daemon/io/network/transport_replies.h"

#include <stdlib.h>

enum { SPARE_BYTES = 1024 }; /* size of the buffer that is kept for the next reply */

/* A reply on its way. */
struct outgoing {
	TAILQ_ENTRY(outgoing) link;
	size_t capacity, bytes, sent;
	uint8_t data[];
};

void replies_init(struct replies *replies, struct share *share)
{
	*replies = (struct replies){ .share = share };
	TAILQ_INIT(&replies->queue);
}

void replies_finish(struct replies *replies)
{
	share_give(replies->share, SHARE_REPLY_BYTES, replies->bytes);
	TAILQ_EACH (outgoing, &replies->queue, link)
		free(outgoing);
	free(replies->spare);
}

uint8_t *replies_append(struct replies *replies, size_t bytes)
{
	struct outgoing *outgoing = replies->spare;
	size_t capacity = bytes > SPARE_BYTES ? bytes : SPARE_BYTES;

	if (outgoing && bytes <= outgoing->capacity)
		replies->spare = NULL;
	else
		outgoing = malloc(sizeof *outgoing + capacity);
	if (!outgoing)
		return NULL;
	*outgoing = (struct outgoing){ .capacity = capacity, .bytes = bytes };
	TAILQ_INSERT_TAIL(&replies->queue, outgoing, link);
	replies->bytes += bytes;
	share_add(replies->share, SHARE_REPLY_BYTES, bytes);
	return outgoing->data;
}

bool replies_next(const struct replies *replies, uint8_t **ret_bytes, size_t *ret_byte_count)
{
	struct outgoing *outgoing = TAILQ_FIRST(&replies->queue);

	if (!outgoing)
		return false;
	*ret_bytes = outgoing->data + outgoing->sent;
	*ret_byte_count = outgoing->bytes - outgoing->sent;
	return true;
}

void replies_sent(struct replies *replies, size_t byte_count)
{
	struct outgoing *outgoing = TAILQ_FIRST(&replies->queue);

	outgoing->sent += byte_count;
	if (outgoing->sent < outgoing->bytes)
		return;
	replies->bytes -= outgoing->bytes;
	share_give(replies->share, SHARE_REPLY_BYTES, outgoing->bytes);
	TAILQ_REMOVE(&replies->queue, outgoing, link);
	if (!replies->spare && outgoing->capacity == SPARE_BYTES)
		replies->spare = outgoing;
	else
		free(outgoing);
}

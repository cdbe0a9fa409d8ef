/*
 * A request on a connection, and its answer. See link_inner.h.
 */
#include "client/connection/link_inner.h"

#include "proto/wire/limits.h"
#include "proto/wire/message.h"

#include <stdlib.h>
#include <string.h>

enum {
	ANSWER_FIRST_BYTES = 4096, /* of an answer, received at once; at least what is in front of its header */
	MESSAGE_BYTES_MAX = MESSAGE_BODY_BYTES_MAX + MESSAGE_HEADER_BYTES_MAX + 4096,
};

int request_send(enum sp_wire wire, struct connection *connection, const struct link_request *request,
                 const uint8_t id[SP_ID_BYTES], int64_t deadline_ms)
{
	uint8_t prefix[SP_PREFIX_BYTES_MAX];
	size_t prefix_bytes = sp_prefix(wire, id, SP_ID_BYTES, request->head_bytes + request->body_bytes, prefix);
	nng_iov parts[] = {
		{prefix, prefix_bytes},
		{(void *)(uintptr_t)request->head, request->head_bytes},
		{(void *)(uintptr_t)request->body, request->body_bytes},
	};

	return stream_send(connection, parts, request->body_bytes > 0 ? 3 : 2, deadline_ms);
}

/* An answer that is coming in. */
struct arrival {
	uint8_t first[ANSWER_FIRST_BYTES]; /* which most answers are no longer than */
	size_t count;                      /* of these that are here */
	size_t prefix_bytes;               /* in front of the message */
	size_t message_bytes;
};

static int answer_begin(enum sp_wire wire, struct connection *connection, const uint8_t id[SP_ID_BYTES],
                        int64_t deadline_ms, struct arrival *arrival)
{
	uint8_t prefix[SP_PREFIX_BYTES_MAX];
	size_t prefix_bytes = sp_prefix(wire, id, SP_ID_BYTES, 0, prefix), more;
	uint64_t message_bytes;
	int code = stream_receive_some(connection, arrival->first, prefix_bytes, sizeof(arrival->first), deadline_ms, &arrival->count);

	if (code)
		return code;
	if (sp_prefix_read(wire, arrival->first, &message_bytes, NULL) != 0 ||
	    memcmp(arrival->first + prefix_bytes - SP_ID_BYTES, id, SP_ID_BYTES) != 0 ||
	    message_bytes < MESSAGE_PREFIX_BYTES || message_bytes > MESSAGE_BYTES_MAX ||
	    arrival->count - prefix_bytes > message_bytes)
		return NNG_EPROTO;
	arrival->prefix_bytes = prefix_bytes;
	arrival->message_bytes = message_bytes;
	prefix_bytes += MESSAGE_PREFIX_BYTES;
	if (arrival->count >= prefix_bytes)
		return 0;
	code = stream_receive_some(connection, arrival->first + arrival->count, prefix_bytes - arrival->count,
	                    prefix_bytes - arrival->count, deadline_ms, &more);
	arrival->count = prefix_bytes;
	return code;
}

/* Receives the next count bytes of the answer. Those from *from on are in arrival->first already, if there are any. */
static int answer_take(struct connection *connection, struct arrival *arrival, size_t *from, uint8_t *bytes, size_t count,
                       int64_t deadline_ms)
{
	size_t here = arrival->count - *from;

	if (here > count)
		here = count;
	memcpy(bytes, arrival->first + *from, here);
	*from += here;
	return here == count ? 0 : stream_receive(connection, bytes + here, count - here, deadline_ms);
}

int answer_receive(enum sp_wire wire, struct connection *connection, const struct link_request *request,
                   const uint8_t id[SP_ID_BYTES], int64_t deadline_ms, struct link_answer *ret_answer)
{
	struct arrival arrival;
	struct link_answer answer;
	size_t head_bytes, from;
	int code = answer_begin(wire, connection, id, deadline_ms, &arrival);

	if (code)
		return code;
	from = arrival.prefix_bytes;
	head_bytes = MESSAGE_PREFIX_BYTES + message_header_bytes(arrival.first + from);
	answer.is_placed = request->place && head_bytes + request->place_bytes == arrival.message_bytes;
	answer.count = answer.is_placed ? head_bytes : arrival.message_bytes;
	answer.bytes = malloc(answer.count);
	if (!answer.bytes)
		return NNG_ENOMEM;
	code = answer_take(connection, &arrival, &from, answer.bytes, answer.count, deadline_ms);
	if (code == 0 && answer.is_placed)
		code = answer_take(connection, &arrival, &from, request->place, request->place_bytes, deadline_ms);
	if (code) {
		free(answer.bytes);
		return code;
	}
	*ret_answer = answer;
	return 0;
}

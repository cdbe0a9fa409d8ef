/*
 * A connection's replies that are still to be sent, in their order, each as one stretch of bytes.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "daemon/core/common/shares.h"

struct replies {
	TAILQ_HEAD(, outgoing) queue; /* owned */
	struct outgoing *spare; /* owned; so that replies in step with requests allocate nothing */
	size_t bytes;           /* unsent */
	struct share *share;    /* borrowed: the connection's */
};

void replies_init(struct replies *replies, struct share *share);
void replies_finish(struct replies *replies);

/* Room for one more reply of so many bytes, to be filled at once. NULL: no memory. */
uint8_t *replies_append(struct replies *replies, size_t bytes);

/* The bytes that are to be sent next. False: there are none. */
bool replies_next(const struct replies *replies, uint8_t **ret_bytes, size_t *ret_byte_count);

/* Notes that so many of these bytes have been sent. */
void replies_sent(struct replies *replies, size_t byte_count);

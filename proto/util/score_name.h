/*
 * Names of scores: which are valid, and what a name suggests about its metric's direction.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include "proto/wire/status.h"

enum { SCORE_NAME_BYTES_MAX = 128 };

enum score_direction {
	SCORE_UNKNOWN, /* the name is not that of a well-known metric, or is negated or qualified */
	SCORE_HIGHER,
	SCORE_LOWER,
};

/*
 * Checks for 1 to SCORE_NAME_BYTES_MAX bytes of printable UTF-8. Other libraries choose these names, as "metrics/mAP50-95(B)", so
 * they are never part of a path, and whoever prints one escapes it. STATUS_ENAME with a message.
 */
int score_name_check(const char *name, size_t bytes, struct reason *reason);

/* Infers whether higher or lower values are better, if all words of the name are well known: "val_loss", not "loss_ratio". */
enum score_direction score_name_direction(const char *name);

/* Whether a name looks like one of many with the other: "AP/cat" beside "AP/dog", but neither "AP" nor "AP/mean" beside it. */
bool score_name_is_variant(const char *name, const char *other);

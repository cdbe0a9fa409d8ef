/*
 * The insides of struct scores, for scores.c and scores_text.c alone.
 */
#pragma once

#include "daemon/core/model/scores.h"
#include "proto/wire/limits.h"

struct score_metric {
	char name[SCORE_NAME_BYTES_MAX + 1];
	enum score_direction direction;
	uint32_t row_count; /* 0: this place in `metrics` is free */
};

struct score_row {
	uint64_t step, branch, version;
	double value;
	uint32_t metric; /* index in `metrics` */
	char profile[PROFILE_NAME_BYTES_MAX + 1];
	char value_text[SCORE_TEXT_BYTES];
};

struct scores {
	struct score_metric metrics[SCORE_NAME_COUNT_MAX];
	struct score_row *rows; /* owned; in the order of their steps */
	uint64_t row_count, row_capacity;
	struct kept_version *kept; /* owned; the version that was kept last is at the end */
	uint64_t kept_count, kept_capacity;
	uint64_t pending_step; /* see scores_pending; NO_STEP: none */
};

/* Adds a row at the end, whatever its step and the limit on rows. STATUS_ELIMIT: no metric is free; -ENOMEM. */
int scores_append(struct scores *scores, const struct score *score);

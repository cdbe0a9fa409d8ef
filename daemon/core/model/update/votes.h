/*
 * Votes: the versions of some models are published only when others agree. The daemons of several nodes average a step
 * all together or not at all, and a trainer whose weights lie in the stage itself says whether they were left alone while
 * they were read.
 *
 * How many voters there are, and which ballot they vote in, is a fact of the model (facts.h).
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/status.h"

/* A voter is at most one step ahead of a daemon that waits for others. */
enum { VOTE_STEP_COUNT = 2 };

struct voter {
	struct vote {
		uint64_t step;
		bool is_cast, agrees;
		bool *left_out; /* owned; by tensor: those that keep their old average; NULL for none */
	} votes[VOTE_STEP_COUNT];
	uint8_t next; /* index of the vote that gives way next */
};

struct votes {
	struct voter *voters; /* owned; NULL: nobody has voted */
	uint32_t count;
	struct reason refusal; /* the latest reason that a voter gave against a step */
};

void votes_finish(struct votes *votes);

/* Forgets all votes: another ballot begins. */
void votes_clear(struct votes *votes);

/*
 * Notes the vote of one of `count` voters on a step. refusal: why the voter does not agree; NULL: it agrees; "": the step gives way to
 * a newer one. left_out: see struct vote; taken, also on failure. -ENOMEM.
 */
int votes_cast(struct votes *votes, uint32_t count, uint32_t voter, uint64_t step, const struct reason *refusal, bool *left_out);

enum votes_result { VOTES_AWAITED, VOTES_AGREED, VOTES_REFUSED };

/* Counts the votes on a step. *ret_voter: the first who has not voted, or who has refused the step. */
enum votes_result votes_result(const struct votes *votes, uint32_t count, uint64_t step, uint32_t *ret_voter);

/* Marks the tensors that voters leave out of a step. Returns how many were not marked before. */
uint32_t votes_leave_out(const struct votes *votes, uint64_t step, bool *is_left_out, uint32_t tensor_count);

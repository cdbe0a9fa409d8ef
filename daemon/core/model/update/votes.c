/*
 * Counting votes. See votes.h.
 */
#include "daemon/core/model/update/votes.h"

#include <errno.h>
#include <stdlib.h>

void votes_finish(struct votes *votes)
{
	for (uint32_t v = 0; v < votes->count; v++)
		for (uint32_t i = 0; i < VOTE_STEP_COUNT; i++)
			free(votes->voters[v].votes[i].left_out);
	free(votes->voters);
	votes->voters = NULL;
	votes->count = 0;
}

void votes_clear(struct votes *votes)
{
	votes_finish(votes);
	votes->refusal.text[0] = '\0';
}

static struct vote *vote_find(const struct votes *votes, uint32_t voter, uint64_t step)
{
	for (uint32_t i = 0; voter < votes->count && i < VOTE_STEP_COUNT; i++)
		if (votes->voters[voter].votes[i].is_cast && votes->voters[voter].votes[i].step == step)
			return &votes->voters[voter].votes[i];
	return NULL;
}

int votes_cast(struct votes *votes, uint32_t count, uint32_t voter, uint64_t step, const struct reason *refusal, bool *left_out)
{
	struct voter *at;
	struct vote *vote;

	if (!votes->voters) {
		votes->voters = calloc(count, sizeof votes->voters[0]);
		if (!votes->voters) {
			free(left_out);
			return -ENOMEM;
		}
		votes->count = count;
	}
	at = &votes->voters[voter];
	vote = vote_find(votes, voter, step);
	if (!vote) {
		vote = &at->votes[at->next];
		at->next = (uint8_t)((at->next + 1) % VOTE_STEP_COUNT);
	}
	free(vote->left_out);
	*vote = (struct vote){ .step = step, .is_cast = true, .agrees = !refusal, .left_out = left_out };
	if (refusal)
		votes->refusal = *refusal;
	return 0;
}

enum votes_result votes_result(const struct votes *votes, uint32_t count, uint64_t step, uint32_t *ret_voter)
{
	enum votes_result result = VOTES_AGREED;

	for (uint32_t v = 0; v < count; v++) {
		const struct vote *vote = vote_find(votes, v, step);

		if (vote && vote->agrees)
			continue;
		if (vote) {
			*ret_voter = v;
			return VOTES_REFUSED;
		}
		if (result == VOTES_AGREED)
			*ret_voter = v;
		result = VOTES_AWAITED;
	}
	return result;
}

uint32_t votes_leave_out(const struct votes *votes, uint64_t step, bool *is_left_out, uint32_t tensor_count)
{
	uint32_t count = 0;

	for (uint32_t v = 0; v < votes->count; v++) {
		const struct vote *vote = vote_find(votes, v, step);

		for (uint32_t t = 0; vote && vote->left_out && t < tensor_count; t++) {
			count += vote->left_out[t] && !is_left_out[t];
			is_left_out[t] |= vote->left_out[t];
		}
	}
	return count;
}

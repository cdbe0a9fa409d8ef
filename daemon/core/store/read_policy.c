/*
 * See read_policy.h.
 */
#include "daemon/core/store/read_policy.h"

const struct generation_name *read_choose(const struct generation_name *names, size_t count, uint64_t step_max,
					  const struct generation_name *bound)
{
	while (count-- > 0)
		if (names[count].step <= step_max && (!bound || generation_compare(&names[count], bound) < 0))
			return &names[count];
	return NULL;
}

bool read_verifies(bool is_scored, uint32_t wanted, uint32_t profile)
{
	return profile == wanted || !is_scored;
}

enum read_verdict read_judge(int status, uint64_t run_id, uint64_t found_id)
{
	if (status != STATUS_ECORRUPT)
		return READ_LEAVE;
	return run_id != 0 && found_id != 0 && found_id != run_id ? READ_REPLACED : READ_QUARANTINE;
}

bool read_may_match(const struct job_recognize *best, const struct stored_directory *run)
{
	return read_matches_better(SEEN_NEWEST, best->result) && run->state == STORED_KNOWN && !run->summary.is_blank &&
	       run->summary.run.id != best->current_id;
}

/* A run that could be resumed from the weights is a better answer than one that only began with them. */
static int match_rank(enum seen_result result)
{
	return result == SEEN_NEWEST || result == SEEN_EARLIER ? 3 : result == SEEN_FIRST ? 2 : result == SEEN_NOT;
}

bool read_matches_better(enum seen_result match, enum seen_result best)
{
	return match_rank(match) > match_rank(best);
}

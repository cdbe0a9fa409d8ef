/*
 * The decisions of jobs that read checkpoints: which one, and what becomes of one that is damaged. Pure; any thread.
 */
#pragma once

#include "daemon/core/store/job.h"

/* The newest of some checkpoints, sorted oldest first, up to a step and older than `bound` (NULL: any); or NULL. */
const struct generation_name *read_choose(const struct generation_name *names, size_t count, uint64_t step_max,
					  const struct generation_name *bound);

/*
 * Whether the file of a profile is verified for a reader of the wanted one. Of a run all are: if one is damaged, the run
 * falls back to an older checkpoint, and its profiles must not be read at different steps. A scored version has nothing
 * to fall back to.
 */
bool read_verifies(bool is_scored, uint32_t wanted, uint32_t profile);

enum read_verdict {
	READ_LEAVE,      /* it was read, or the error says nothing about its files */
	READ_QUARANTINE, /* it is damaged */
	READ_REPLACED,   /* the files differ because another run's checkpoint of the same name has taken its place */
};

/* For a checkpoint that was read as run_id's, and whose manifest names found_id by now. An id of 0 is not known. */
enum read_verdict read_judge(int status, uint64_t run_id, uint64_t found_id);

/* Whether a run may have a better match than the best so far. Runs are searched newest first. */
bool read_may_match(const struct job_recognize *best, const struct stored_directory *run);

/* Whether a match is better than the best so far. */
bool read_matches_better(enum seen_result match, enum seen_result best);

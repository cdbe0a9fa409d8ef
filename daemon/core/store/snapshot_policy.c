/*
 * See snapshot_policy.h.
 */
#include "daemon/core/store/snapshot_policy.h"

#include "daemon/core/catalog/run_list.h"

struct snapshot_decision snapshot_decide(const struct job_snapshots *job, const struct snapshot_file *item,
					 struct run_identity label, uint64_t first_step, uint64_t last_step)
{
	/* A crash may have come between the profile's first file and the note of it. */
	const bool is_begun = item->begun_step > 0 && label.id == job->run.id && first_step != NO_STEP &&
			      first_step >= item->begun_step;
	struct snapshot_decision decision = {.common_step = NO_STEP, .keeps_past = !item->is_first || is_begun};

	/* Files without a label were written before the run forked. */
	if (label.id == 0 && decision.keeps_past && job->is_first)
		label = (struct run_identity){.id = job->run.parent};
	/* The run has gone back further before it had a checkpoint or a file of its own. */
	if (label.id == job->run.id && label.parent != 0 && label.parent == job->run.parent &&
	    label.fork_step > job->run.fork_step && last_step <= label.fork_step)
		label = (struct run_identity){.id = label.parent};
	decision.disowns_rest = decision.keeps_past || label.id != 0;
	if (label.id == 0 || label.id == job->run.id)
		return decision;
	decision.other = label;
	if (decision.keeps_past)
		decision.common_step = run_list_common_step(NULL, job->run, label);
	return decision;
}

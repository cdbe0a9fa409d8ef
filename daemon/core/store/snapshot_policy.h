/*
 * Decides whose the snapshot= files in a profile's directory are, before a run writes there. Files that are not the
 * run's own would pass for it, and must not be deleted either, so they are moved aside. Pure; any thread.
 */
#pragma once

#include "daemon/core/store/job.h"

struct snapshot_decision {
	struct run_identity other; /* another run that owns the directory; id 0: there is none */
	uint64_t common_step;      /* the files after it, or all if it is NO_STEP, are moved aside as that run's */
	bool keeps_past;           /* of the remaining files, those in the past of the job's version stay */
	/*
	 * The rest is labelled as belonging to no run. Without a label, files of lost or repeated steps would pass for
	 * those that an earlier release wrote for an archived run.
	 */
	bool disowns_rest;
};

/* label: of the directory; id 0: it has none. first_step, last_step: of its files, or NO_STEP. */
struct snapshot_decision snapshot_decide(const struct job_snapshots *job, const struct snapshot_file *item,
					 struct run_identity label, uint64_t first_step, uint64_t last_step);

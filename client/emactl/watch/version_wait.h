/*
 * Waits for the versions of a model, one after the other, through restarts of the daemon.
 *
 * The daemon itself does the waiting: it answers a request for a view of a step when there is one. The request is
 * repeated now and then, so that a training that went back to an earlier step or has ended is noticed.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "proto/wire/limits.h"

enum run_end {
	END_NONE,
	END_SUSPECTED, /* no trainer is connected, but one may push without a connection */
	END_CERTAIN,   /* the step has stayed the same since */
	END_TOLD,      /* the last version was given, and the user knows that nothing else comes */
};

struct version_wait {
	const struct emactl *emactl; /* borrowed */
	struct emad_client *client;  /* owned */
	char model[MODEL_NAME_BYTES_MAX + 1];
	bool takes_profiles; /* the caller's: the user may type several, as MODEL:ema,raw; versions are waited for in the first */
	bool awaits_run;     /* the caller's: a model that is not there is waited for, also without --timeout */
	bool takes_last;     /* the caller's: the last version of a run is due, whatever its step is */
	bool ends_with_run;  /* the caller's, with takes_last: no version follows the last one of a closed run */
	uint64_t since_us;   /* the caller's: versions that were published before this time are ignored; 0: none is */
	char profile_names[PROFILE_COUNT_MAX * (PROFILE_NAME_BYTES_MAX + 1)];
	const char *profiles[PROFILE_COUNT_MAX]; /* in profile_names; NULL: the model's first */
	uint32_t profile_count;
	uint64_t instance;   /* of the daemon process that answered last */
	bool is_to_keep;     /* the caller's: each version will be written to disk for its score */
	bool is_waiting_told;
	enum run_end end;
	uint64_t end_step;   /* unless end is END_NONE */
	uint64_t taken_step, taken_us; /* as version_wait_take was told last; UINT64_MAX: none */
	int64_t resume_ms;   /* the deadline for a run without a trainer to resume; 0: it has one */
	struct emad_due due;
};

/*
 * Finds the daemon and the average that the command line names, and which version is due first. Users may start the
 * command before the training: it waits for a daemon or a model that is not there, as long as --timeout or awaits_run
 * says. An exit status with the error printed; -1: as version_wait_next.
 */
int version_wait_begin(struct version_wait *versions, const struct emactl *emactl, uint64_t every, uint64_t until);
void version_wait_finish(struct version_wait *versions);

/*
 * Waits for the next due version, for ever. *ret_view: a view of it without tensors. An exit status with the error printed: no
 * version can come any more. -1: nobody reads standard output any more, or the awaited end of the run has come.
 */
int version_wait_next(struct version_wait *versions, struct emad_view **ret_view);

/* Notes that a version is done with. Returns whether more are wanted. */
bool version_wait_take(struct version_wait *versions, uint64_t step, uint64_t published_us);

/*
 * Whether a failure of a call may pass by itself: the daemon is away, took a version back, or was started anew and waits for
 * the model. If the model was removed, the next wait says so.
 */
bool version_wait_passes(int code);

/* How many snapshots of the model wait to be averaged, as the daemon's list says; -1: not known. */
int64_t version_wait_lag(const struct version_wait *versions);

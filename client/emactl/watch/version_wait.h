/*
 * Waits for the versions of a model, one after the other, through restarts of the daemon.
 * It reports what emad_follow_next finds.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "proto/wire/limits.h"

struct evaluation;

struct version_wait {
	const struct emactl *emactl; /* borrowed */
	struct emad_client *client;  /* owned */
	char model[MODEL_NAME_BYTES_MAX + 1];
	bool takes_profiles; /* the caller's: the user may type several, as MODEL:ema,raw; versions are waited for in the first */
	bool awaits_run;     /* the caller's: a model that is not there is waited for, also without --timeout */
	char profile_names[PROFILE_COUNT_MAX * (PROFILE_NAME_BYTES_MAX + 1)];
	const char *profiles[PROFILE_COUNT_MAX]; /* in profile_names; NULL: the model's first */
	uint32_t profile_count;
	bool is_waiting_told;
	bool is_pattern; /* `model` stands for several runs, and nothing is followed here */
	int64_t resume_ms;         /* the deadline for a run without a trainer to resume; 0: it has one */
	struct emad_follow follow; /* Its `flags` and `since_us` are the caller's. */
	/* With --all: */
	const struct evaluation *wanted; /* the caller's: the scores that a version must lack; NULL: without --all */
	struct emad_backlog *backlog;    /* owned */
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

/*
 * For a run that matches a pattern, with `like` as version_wait_begin has left it for that pattern. The result shares its
 * client, so only its backlog is to be closed. A code of the library.
 */
int version_wait_begin_match(struct version_wait *versions, const struct version_wait *like, const char *model, uint64_t every,
			     uint64_t until);

/* As version_wait_next, for such a run. It does not wait: 0 may come without a view. -1 also if the run has no trainer left. */
int version_wait_poll(struct version_wait *versions, struct emad_view **ret_view);

/*
 * Whether a failure of a call may pass by itself: the daemon is away, took a version back, or was started anew and waits for
 * the model. If the model was removed, the next wait says so.
 */
bool version_wait_passes(int code);

/* How many snapshots of the model wait to be averaged, as the daemon's list says; -1: not known. */
int64_t version_wait_lag(const struct version_wait *versions);

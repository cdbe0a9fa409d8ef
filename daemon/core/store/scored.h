/*
 * Scored versions: versions of a run that stay on disk for their scores, whatever becomes of its checkpoints. scores.h says which.
 * On disk each is a model of its own, "run42/net@1000", which is loaded when somebody asks for it.
 *
 *     asked for -> written (its slot is pinned) -> kept -> dropped -> deleted, once no manifest needs it (store/cleanup.h)
 *
 * A score that is handed over (`keep` in its request) does not wait for the write. Its version is pending: listed as
 * kept at once, and read from its slot meanwhile. No version is dropped and no checkpoint begins until the write ends,
 * so that no manifest lists a version that is not on disk.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct call;
struct instant;
struct model;
struct request;
struct service;

/*
 * Has the version of the request's step written for its score. 0: it is on disk. CALL_WAIT. STATUS_ENOVERSION: it has gone from
 * memory. It may also fail as the disk does.
 */
int scored_write(struct call *call, struct model *model);

/*
 * Writes the version that was pending when the previous daemon died, or drops its scores. Drops the versions of a backlog
 * that has ended, and begins to write one that is due (backlog.h). Must precede any update.
 */
void scored_sweep(struct service *service, const struct instant *now, struct model *model);

/* Whether the very version that a request names is on disk. An earlier daemon may have died before it could note that. */
bool scored_is_there(const struct service *service, const struct model *model, const struct request *request);

/* The branch that a request names beside the step. 0: its client, or the daemon that it has read from, knew none. */
uint64_t scored_branch(const struct model *model, const struct request *request);

/* Whether the version that a request names by its branch is one of the run's. */
bool scored_is_in_run(const struct service *service, const struct model *model, const struct request *request);

/* For a request without a branch: refuses a version on disk whose step only another run has. STATUS_ENOVERSION,
 * -ENOMEM. */
int scored_branch_check(struct call *call, const struct model *model);

/* Whether the version that is kept for a request's step is of an earlier pass over that step (rewind=continue). */
bool scored_is_repeated(const struct service *service, const struct model *model, const struct request *request);

/* Drops the scores of a step, and the version that is kept for them. Returns whether there was such a version. */
bool scored_drop(struct service *service, struct model *model, uint64_t step);

/* As scored_drop, for a step that training has repeated. */
void scored_forget(struct service *service, struct model *model, uint64_t step);

/*
 * Forgets the kept versions that are gone, as those of a marked checkpoint that has outlived its run. Another run's
 * version may have their name by now. The catalog must be up to date.
 */
void scored_forget_missing(const struct service *service, struct model *model);

/* Drops the versions that a model need not keep any longer, and returns whether there were any. */
bool scored_settle(struct service *service, const struct instant *now, struct model *model);

/*
 * Drops the scores and versions of steps that a crash has lost, and that are not in the past of the run's new version
 * at `step`. A checkpoint follows at once, and the versions are deleted even if it fails. Later steps keep theirs while
 * the load may be undone.
 */
void scored_follow(struct service *service, const struct instant *now, struct model *model, uint64_t step);

/* Drops the scores and versions after a step. Those that an archived run keeps stay on disk. */
void scored_rewind(struct service *service, const struct instant *now, struct model *model, uint64_t step);

/*
 * Backlogs: an evaluator that skips no version has each due one written as a scored version (scored.h), which then
 * stays on disk until the evaluator has passed its step. Other writes pause for it (io/store/files.c), because an
 * update may need its slot, and waits if the next version is due before it is written.
 *
 * A backlog belongs to a name, so it may precede its run, and to a connection, so it ends with its evaluator. It is
 * stored nowhere: the evaluator repeats its request, which makes it again. It has no list of what was missed either,
 * because the evaluator sees which steps are not on disk.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/state/service_state.h"

/* With so many versions of a run on disk, no more are written. A saved state has to list them all. */
enum { BACKLOG_KEPT_COUNT_MAX = 512 };

/* Call it when a version was published. previous_step: as for snapshots_published. */
void backlog_published(struct service *service, struct model *model, uint64_t previous_step);

/* Makes the newest version due if it is for this backlog. */
void backlog_offer(struct backlog *backlog, struct model *model, uint64_t previous_step);

/* The step from which the model's kept versions wait for an evaluator, or NO_STEP. */
uint64_t backlog_first_step(const struct service *service, const struct model *model);

/* Lets the backlog's versions go by the usual rules, and frees it. */
void backlog_end(struct service *service, struct backlog *backlog);

/* Frees a backlog, and leaves its versions as they are. */
void backlog_destroy(struct backlog *backlog);

void backlog_peer_gone(struct service *service, uint64_t peer);
void backlog_finish(struct service *service);

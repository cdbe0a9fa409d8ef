/*
 * The ways in which a registration or a rollback takes something away from a run. Each has the run written first, and fails if that
 * fails. Only a resume on a full disk gives up the steps that it abandons.
 *
 *     a new run replaces it            replace_flush; its directory is archived with the checkpoint of the new run's first update
 *     it goes back to an earlier step  replace_flush_abandoned, replace_fork; its next checkpoint archives later steps
 *     it loses profiles or tensors     replace_archive_copy; the run itself keeps its id
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct call;
struct model;
struct notice;
struct service;
struct store_job;

/* Has all of a run written that is about to be replaced, and fences its trainers. 0, CALL_WAIT, or why it cannot be written. */
int replace_flush(struct call *call, struct model *model);

/* Says what becomes of the run that has a name now, in memory or on disk, if a new one replaces it. */
void replace_describe(const struct service *service, const char *name, struct notice *ret_notice);

/* Writes the newest version as an archived run. 0, CALL_WAIT, or why it cannot be written. */
int replace_archive_copy(struct call *call, struct model *model);

/* As checkpoint_flush, before a run goes back. For a registration, a lack of room is no failure. */
int replace_flush_abandoned(struct call *call, struct model *model);

/*
 * Gives a run that abandons the steps after `step` a new id. Its checkpoints and scores of those steps stay on disk under the old one.
 * Returns that, or 0 if nothing is archived. The run must have been flushed.
 */
uint64_t replace_fork(struct service *service, struct model *model, uint64_t step);

/* Takes back the restore of an EMA that is ahead of the run, if none of its seeds has come. Returns whether it has. */
bool replace_undo_restore(struct service *service, struct model *model);

/* A job that makes an archived run the current one, which must have left memory by then. NULL: no memory. */
struct store_job *replace_restore_job(const char *name, uint64_t run);

/* Unloads a model whose trainers have left without seeding it. The run that it was is current again. */
void replace_sweep(struct service *service, struct model *model);

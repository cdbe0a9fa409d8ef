/*
 * Undoes the loads of a job that ends without an update, because it has only evaluated a checkpoint.
 *
 *     no note --undo_begin--> noted --an update, undo_cancel--> no note: the loads are final
 *                               |
 *                               +--no trainer and no hold is left--> the name is what the note says; no note
 *
 * The note is written before anything is displaced, and lists each run of the name with its newest version
 * (store/undo_note.h). While it exists, checkpoints are marked as provisional, nothing under the name is deleted, and
 * watches wait. The undo deletes what is provisional and not in the note, but archives a copy that another process has
 * scored. If the daemon dies too, the next one does that for the first request that names the model.
 *
 * A client holds the note while its job has no registration: between two of them, or because it is a replica that only
 * reads. A job that has outlived its daemon or its network connection only seems dead. So unless the daemon has seen it
 * leave, its last copy stays as "MODEL%%undone" until the name has a new trainer, and it gets that back when it
 * returns.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/message.h"

struct call;
struct instant;
struct model;
struct service;

/* Has the current run written, and then the note. The request waits for a JOB_UNDO, unless this fails. */
int undo_begin(struct call *call, const char *name);

/* The request's client holds the name's note until undo_release, or until its connection ends. -ENOMEM. */
int undo_hold(struct call *call, const char *name);
void undo_release(struct call *call, const char *name);
void undo_peer_gone(struct service *service, const struct instant *now, uint64_t peer);

/* Makes the loads so far final. It does nothing if the name has no note. */
void undo_cancel(struct service *service, const struct instant *now, const char *name);

/* Called just before a trainer takes a rank of the model. */
void undo_registering(struct call *call, struct model *model);

/* Undoes the loads once the model's trainers have gone. */
void undo_sweep(struct service *service, const struct instant *now, struct model *model);

/* Comes before a request's handler. CALL_WAIT while an undo of the name is due or under way; else 0, also if it fails.
 */
int undo_admit(struct call *call, struct text text);

/* Has an undo tried that is due, even if it has failed before. CALL_WAIT: for its JOB_UNDO, or for the model. */
int undo_retry(struct call *call, const char *name);

/* Whether the catalog can answer undo_has_displaced. If not, the request has to wait for the disk. */
bool undo_is_known(struct call *call, const struct model *model);

/* Whether an undo has put the model in the place of that run, whose job may be alive, and it has had no trainer since.
 */
bool undo_has_displaced(const struct service *service, const struct model *model, uint64_t run);

/* Gives such a run the name back, under a new note that the request's client holds. The request waits for a JOB_UNDO.
 */
int undo_return(struct call *call, struct model *model, uint64_t run);

void undo_finish(struct service *service);

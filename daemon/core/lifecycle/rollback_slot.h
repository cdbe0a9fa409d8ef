/*
 * The slot in which a version is put together before it becomes the newest: read from disk, or copied from the slot that
 * its readers keep. Inside of rollback.c.
 */
#pragma once

#include "daemon/core/model/model.h"

struct call;

/* Takes a slot, and has the checkpoint that was found read into it. CALL_WAIT, or why it cannot. */
int rollback_slot_fill(struct call *call, struct model *model);

/* CALL_WAIT until the guaranteed time of a slot's readers is over: the old average has no other slot to be copied to. */
int rollback_slot_wait(struct call *call, struct model *model, uint32_t slot);

/*
 * Has the workers copy a version to another slot: CALL_WAIT. 0 when there is none to be had before the guaranteed time of
 * its readers is over: then the version's own is as good as any.
 */
int rollback_slot_copy(struct call *call, struct model *model, uint32_t source);

/* The workers have made the copy. */
void rollback_slot_copied(struct model *model);

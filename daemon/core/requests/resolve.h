/*
 * Decides which version a reader means by a step: by the field `step`, or by the name "MODEL@STEP". Both mean the run's
 * own version, wherever it is: in a slot, kept for a score, or in a checkpoint. Every route passes through here before
 * a version is opened.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/state/call_state.h"

/*
 * Rewrites a request so that it names either the directory of a version, or a run and a step. `name` is the room for
 * its new model. CALL_WAIT; STATUS_ENOVERSION: only an archived run has "MODEL@STEP"; STATUS_ENOMODEL: no run has it.
 */
int resolve_request(struct call *call, struct request *request, char name[MODEL_NAME_BYTES_MAX + 1]);

/* The slot from which the call's peer may read a step, or -1. */
int32_t resolve_slot(const struct call *call, const struct model *model, uint64_t step);

/* Rewrites a request about the scores of "MODEL@STEP" into one about those of its run. CALL_WAIT; STATUS_EARGUMENT. */
int resolve_scores(struct call *call, struct request *request, char name[MODEL_NAME_BYTES_MAX + 1]);

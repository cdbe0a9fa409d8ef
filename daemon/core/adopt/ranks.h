/*
 * The ranks of a model whose memory is adopted: who holds them, their stages, and the snapshots that were acknowledged.
 *
 * If a part of a record does not match its seal, the daemon says so and mends it: then nobody knows who holds the rank, or what was in
 * a stage, or what was answered. The rest of the record stands. Stages that are not there, or whose pieces are not known, are lost with
 * what was in them.
 */
#pragma once

#include <stdint.h>

#include "daemon/core/adopt/leftovers.h"
#include "daemon/core/model/model.h"
#include "daemon/core/state/service_state.h"

/* Snapshots that were acknowledged: to be averaged now, or lost. */
struct ranks_found {
	uint32_t snapshot_count, lost_count;
};

/*
 * Takes the stages of all ranks out of the leftovers, and the ranks as far as their records hold. The model's slots are
 * there. STATUS_EMANIFEST, STATUS_ELIMIT with a sentence, -ENOMEM.
 */
int ranks_take(struct service *service, const struct leftovers *leftovers, struct model *model,
               struct ranks_found *ret_found, struct reason *reason);

/*
 * Makes and compares identities. See average_id.h.
 */
#include "daemon/core/model/average_id.h"

#include <inttypes.h>
#include <string.h>

#include "daemon/core/host.h"
#include "proto/wire/layout.h"

/* Makes an identity that fits JSON's signed integers, and is not 0, which stands for none. */
static uint64_t id_of(uint64_t number)
{
	return number >> 1 ? number >> 1 : 1;
}

uint16_t average_id_digest(uint64_t id)
{
	return (uint16_t)(layout_checksum(&id, sizeof id) % (GIVEN_UP_ANY - GIVEN_UP_NONE - 1) + GIVEN_UP_NONE + 1);
}

uint64_t average_id_new(const struct host *host, uint16_t given_up)
{
	return (host->random(host->context) << 16 | given_up) & INT64_MAX;
}

uint16_t average_id_given_up(uint64_t id)
{
	return (uint16_t)id;
}

bool average_id_replaces(uint64_t id, uint64_t other)
{
	const uint16_t given_up = average_id_given_up(id);

	return given_up == GIVEN_UP_ANY || (other != 0 && given_up == average_id_digest(other));
}

int average_undecided(uint64_t step, struct reason *reason)
{
	return reason_set(reason, STATUS_EEXISTS,
	                  "this run cannot be saved: another run (step %" PRIu64 ") has appeared on disk under its "
	                  "name (was a disk mounted late?). To resume the run on disk, remove the unsaved one from "
	                  "this daemon, and restart training. To archive the run on disk and start anew, restart with "
	                  "resume=never",
	                  step);
}

uint64_t average_id_of(uint64_t written, const char *model)
{
	return written ? written : id_of(layout_checksum(model, strlen(model)));
}

/*
 * Repeats calls while the daemon restarts.
 */
#pragma once

#include "client/connection/wait.h"
#include "client/emad.h"

/* Whether a restart of the daemon explains the code. */
static inline bool outage_explains(int code)
{
	return code == EMAD_EAWAY || code == EMAD_ESHUTDOWN || code == EMAD_ENOMODEL || code == EMAD_EREVOKED;
}

/*
 * Whether to repeat a call, after a pause. *until_ms is 0 at first, because the patience begins with the outage. It
 * begins anew while the daemon still answers, which ends by itself once its last checkpoints stand still.
 */
static inline bool outage_retries(int code, int patience_ms, int64_t *until_ms)
{
	if (!outage_explains(code))
		return false;
	if (*until_ms == 0 || code == EMAD_ESHUTDOWN)
		*until_ms = wait_deadline(patience_ms);
	return wait_between(*until_ms);
}

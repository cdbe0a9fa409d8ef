/*
 * Whether a snapshot is still the EMA that its schedule describes. A post-hoc sum assumes that it has averaged each
 * step of the run once. Its "emad.history" (PROTOCOL.md) shows if a resume has not restored its values. Pure.
 */
#pragma once

#include <stdint.h>

/*
 * Finds the earliest step from which the EMA did not continue with its own values, or 0 if there is none. `history` may
 * be NULL. Returns 0 or -ENOMEM.
 */
int posthoc_history_break(const char *history, uint64_t *ret_step);

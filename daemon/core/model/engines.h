/*
 * The inference engines that take a model's averages, and the step that each has loaded. `emactl publish` says
 * so, again and again; the daemon forgets an engine that has not been named for a while.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/pack.h"
#include "proto/wire/status.h"

enum { ENGINE_COUNT_MAX = 64, ENGINE_NAME_BYTES_MAX = 128, ENGINE_FORGET_MS = 60000 };

struct engine {
	char name[ENGINE_NAME_BYTES_MAX + 1]; /* "gpu1:30000" */
	bool has_step; /* the engine has loaded a step */
	uint64_t step;
	uint64_t heard_ms; /* monotonic */
};

struct engines {
	uint32_t count;
	struct engine items[ENGINE_COUNT_MAX];
};

/*
 * Notes which step an engine has loaded; NULL: none yet. place: its host and port, which are cut after ENGINE_NAME_BYTES_MAX.
 * STATUS_EARGUMENT: place is anything else; STATUS_ELIMIT: there are too many engines.
 */
int engines_note(struct engines *engines, struct text place, const uint64_t *step, uint64_t now_ms, struct reason *reason);

/* Forgets engines that nobody has named for a while. */
void engines_sweep(struct engines *engines, uint64_t now_ms);

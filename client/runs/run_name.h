/*
 * Tells "MODEL@STEP", a version of a run, from a run that is called so. The run's exact name wins.
 */
#pragma once

#include "client/emad.h"
#include "proto/wire/limits.h"

#include <stdbool.h>

/* Whether a name ends in "@" and digits. */
bool run_name_has_step(const char *name);

/* Writes a name that means a model's version of a step, even if a run is called "MODEL@STEP". False: it is too long. */
bool run_name_of_step(struct emad_client *client, const char *model, uint64_t step,
		      char ret_name[MODEL_NAME_BYTES_MAX + 1]);

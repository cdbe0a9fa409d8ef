/*
 * Finds the version of a model with the best score of a name.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "proto/wire/limits.h"

/* A version that is on disk as a model of its own, and the average that earned the score. */
struct best {
	char model[MODEL_NAME_BYTES_MAX + 1];
	char profile[PROFILE_NAME_BYTES_MAX + 1];
};

/* 0, or an exit status with the error printed. */
int best_find(const struct emactl *emactl, struct emad_client *client, const char *model, const char *name, struct best *ret_best);

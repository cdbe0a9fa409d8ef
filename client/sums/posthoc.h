/*
 * The two halves of emad_posthoc, so that a search finds the snapshots once and adds them up many times.
 */
#pragma once

#include "client/emad.h"
#include "client/stored/parts.h"

/* Checks the arguments, and finds the snapshots. The caller zeroes *parts first, and finishes it in any case. */
int posthoc_collect(struct parts *parts, const char *const *paths, size_t path_count,
		    const struct emad_posthoc_options *options, struct reason *reason);

/* Removes the parts after the wanted step. */
int posthoc_make(struct parts *parts, const char *output, const struct emad_posthoc_options *options,
		 struct emad_sum **ret_sum, struct reason *reason);

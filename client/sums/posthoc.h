/*
 * Splits emad_posthoc in two, so that `tune` can find the snapshots once and combine them for many EMA lengths.
 */
#pragma once

#include "client/emad.h"
#include "client/stored/parts.h"

/*
 * Checks the arguments, and adds the snapshots to *parts, which must be zeroed. Returns 0, or an error of emad_posthoc.
 * The caller calls parts_finish even on failure.
 */
int posthoc_collect(struct parts *parts, const char *const *paths, size_t path_count,
		    const struct emad_posthoc_options *options, struct reason *reason);

/*
 * Computes a post-hoc EMA from the collected snapshots, with the results and errors of emad_posthoc. It removes the
 * snapshots after the requested step from *parts.
 */
int posthoc_make(struct parts *parts, const char *output, const struct emad_posthoc_options *options,
		 struct emad_sum **ret_sum, struct reason *reason);

/* Compares the checksums of the snapshots up to a step, or of all if that is 0. STATUS_ECORRUPT. */
int posthoc_verify(const struct parts *parts, uint64_t step, struct reason *reason);

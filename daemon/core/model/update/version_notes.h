/*
 * The notes of a version: what the daemon alone reads of it, behind the images of its slot. See layout.h.
 */
#pragma once

#include "daemon/core/model/model.h"

/* Writes the notes of a version that is not published yet. metadata: what was pushed with it; results: of its update; NULL for none. */
void version_notes_write(const struct slot_header *slot, const char *metadata, const struct tensor_result *results,
                         uint32_t tensor_count);

/* The sums of the squares of a version's snapshot, one a tensor. NULL: its notes are damaged. */
const double *version_notes_squares(const struct slot_header *slot, uint32_t tensor_count);

/*
 * Reads the notes of the newest version into model->facts.metadata and model->update.results. If an old average has other tensors,
 * their norms are left out. STATUS_ECORRUPT with a sentence: there are no notes; -ENOMEM.
 */
int version_notes_read(struct model *model, struct reason *reason);

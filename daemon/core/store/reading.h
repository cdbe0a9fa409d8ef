/*
 * Reads the checkpoints of a name, from the newest to the oldest, for a load (lifecycle/load.h) or a rollback
 * (lifecycle/rollback.h). `struct reading` is in model/on_disk.h. Each step that begins ends with one call of its
 * `done`, which chooses the next step:
 *
 *     reading_find --> FOUND --> reading_fill --> FILLED
 *          ^    +----> END            |
 *          +--- DAMAGED, REFUSED <----+
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/model/on_disk.h"

/*
 * Starts at the newest checkpoint that is not later than step_max. directory: below "checkpoints"; NULL: that of the
 * name.
 */
void reading_init(struct reading *reading, const char *name, const char *directory, uint64_t step_max);

/* Reads the manifest of the next older checkpoint. model: is pinned meanwhile, and passed to `done`; or NULL. -ENOMEM.
 */
int reading_find(struct service *service, const struct instant *now, struct reading *reading,
		 const struct model *model);

/* Reads the averages of the checkpoint that was found into a slot of that geometry. -ENOMEM. */
int reading_fill(struct service *service, const struct instant *now, struct reading *reading, const struct model *model,
		 const struct geometry *geometry, uint8_t *slot);

/* 0 if the files of the checkpoint that was found are as long as the geometry's images. Else STATUS_EVERSION. */
int reading_check_sizes(const struct reading *reading, const struct geometry *geometry, struct reason *reason);

/* "checkpoints/run42%net/0000...-0000...", or the directory if no checkpoint has been tried. */
struct reading_path {
	char text[STORED_NAME_BYTES + GENERATION_NAME_BYTES + 16];
};
struct reading_path reading_path(const struct reading *reading);

/*
 * Reading one model from disk:
 *
 *     the newest manifest -> model -> memory -> its averages are read into slot 0 -> published as what it was
 *          ^    | damaged: aside |                     | damaged: aside
 *          +----+----------------+---------------------+   (then the generation before it)
 *
 * The newest generation that is whole wins. What cannot be taken now stays on disk, is named in the log, and its name stays
 * taken (left_on_disk.h).
 *
 * Loop thread only; what takes time is done by the host.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/host.h"
#include "daemon/core/store/generation_text.h"
#include "proto/wire/limits.h"

struct model;
struct service;

enum reading_state {
	READING_SEEKS,  /* the host reads the next manifest, or sets a generation aside */
	READING_FOUND,  /* there is a manifest, for reading_take */
	READING_FILLS,  /* the host makes the model's memory, then fills it */
	READING_OVER,
};

struct reading {
	struct reading *next;
	char name[MODEL_NAME_BYTES_MAX + 1];
	enum reading_state state;
	struct generation_name bound; /* the host looks for an older generation than this */
	struct file_order order;      /* the manifest is in it */
	struct generation generation; /* what the manifest says */
	struct model *model;          /* NULL: none is being made */
	uint32_t slot;
};

/* Whether reading has failed because this process lacks memory or files. Nothing is wrong on disk then, and reading pauses. */
bool reading_is_shortage(int code);

/* directory: of the model, below "checkpoints". NULL: no memory. */
struct reading *reading_begin(struct service *service, const struct instant *now, const char *directory);

/* Makes the model that was found, as far as there is room for it. */
void reading_take(struct service *service, const struct instant *now, struct reading *reading);

/* Goes on when the host has done the reading's order. */
void reading_done(struct service *service, const struct instant *now, struct reading *reading);

/* Goes on when the memory of the reading's model is there, or cannot be had. lack: why not; NULL: it is there. */
void reading_memory(struct service *service, const struct instant *now, struct reading *reading, const struct reason *lack);

void reading_free(struct reading *reading);

/*
 * Reading one model from disk:
 *
 *     the newest manifest -> model -> memory -> its averages are read into slot 0 -> published as what it was
 *          ^    | damaged: aside |                     | damaged: aside
 *          +----+----------------+---------------------+   (then the checkpoint before it)
 *
 * The newest checkpoint that is whole wins. What cannot be taken now stays on disk, is named in the log, and its name stays
 * taken (lifecycle/loader.h).
 *
 * Loop thread only; what takes time is done by the host.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/host.h"
#include "daemon/core/model/generation_text.h"
#include "daemon/core/store/job.h"
#include "proto/wire/limits.h"

struct geometry;
struct model;
struct service;

typedef void reading_fn(struct service *service, const struct instant *now);

struct reading {
	reading_fn *advance;
	struct reading *next;
	char name[MODEL_NAME_BYTES_MAX + 1];
	char directory[STORED_NAME_BYTES];
	struct generation_name bound; /* the checkpoint that was tried last */
	struct generation generation; /* what its manifest says */
	struct model *model;          /* NULL: none is being made */
	uint32_t slot;
	const struct store_job *job; /* the latest */
	bool is_over, has_found_nothing;
};

/* Fills in a job that reads a checkpoint into a slot. */
void reading_describe(const struct generation *manifest, const struct geometry *geometry, uint8_t *slot, struct job_read *ret_read);

/* Whether reading has failed because this process lacks memory or files. Nothing is wrong on disk then, and reading pauses. */
bool reading_is_shortage(int code);

/* Each job of a reading ends with a call of `advance`. NULL: no memory. */
struct reading *reading_begin(struct service *service, const struct instant *now, const char *name, reading_fn *advance);

/* Goes on when the memory of the reading's model is there, or cannot be had. lack: why not; NULL: it is there. */
void reading_memory(struct service *service, const struct instant *now, struct reading *reading, const struct reason *lack);

void reading_free(struct reading *reading);

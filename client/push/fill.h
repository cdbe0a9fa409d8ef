/*
 * Filling a stage with the values of a rank's tensors.
 *
 * The work is cut once into items of about 64 KiB: slices of large tensors, handfuls of small ones. A push for which the
 * training waits shares the items out to threads; the library's own thread copies alone, because the training wants the other
 * cores.
 *
 * Used by one thread at a time.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "client/memory/copy.h"
#include "client/memory/copy_threads.h"
#include "proto/tensor/manifest.h"
#include "proto/util/portions.h"

/* Where a piece lies in a stage. Every training step walks all of these, so each takes little of a cache line. */
struct fill_place {
	uint64_t offset, bytes;
};

/* What a thread copies at once: the pieces from first to end-1. If bytes is not 0: so many bytes of the piece first, from offset on. */
struct fill_item {
	uint32_t first, end;
	uint64_t offset, bytes;
};

struct fill {
	uint64_t stage_bytes;
	uint32_t place_count;
	struct fill_place *places; /* owned; of each piece */
	bool *is_left_out;         /* owned; of each piece */
	bool is_cut;               /* the items fit what is left out */
	uint64_t copied_bytes;     /* by those items */
	enum copy_kind copy_kind;
	uint32_t item_count;
	struct fill_item *items;      /* owned */
	struct copy_threads *threads; /* owned; NULL until there was something large to share */
	bool is_alone;                /* no threads can be had */

	/* The copy under way. */
	enum copy_kind kind;
	const void *const *data;
	uint8_t *stage;
	struct portions portions; /* of the items */
};

/* -ENOMEM; call fill_finish then, too. */
int fill_init(struct fill *fill, const struct manifest *manifest);
void fill_finish(struct fill *fill);

/* Says whether the following copies leave a piece out. */
void fill_leave_out(struct fill *fill, uint32_t piece, bool is_left_out);

/* Calls `work` as copy_threads_run does, but without helpers if shared_bytes are too few to be worth them. */
void fill_run(struct fill *fill, void (*work)(void *context), void *context, uint64_t shared_bytes);

/*
 * Copies the pieces. data[i]: the values of piece i. shared_out: threads help. A process that is told of the stage afterwards
 * sees all of them.
 */
void fill_stage(struct fill *fill, const void *const *data, uint8_t *stage, bool shared_out);

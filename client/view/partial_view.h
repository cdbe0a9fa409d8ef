/*
 * Partial views: a reader makes an image of its own out of parts of a daemon's image on another host. The new image has only the
 * wanted tensors, perhaps in another dtype. Pure.
 *
 * The reader cuts the wanted tensors into parts that a request can fetch. A part may consist of bytes at several places. When it has
 * come, its bytes go to the places of its tensors in the new image, and are converted if they travelled in another dtype.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "client/emad.h"
#include "client/files/file_layout.h"
#include "proto/wire/runs.h"

/* Wanted bytes that lie one behind the other in the daemon's image. */
struct partial_view_span {
	uint64_t offset, bytes;
	uint32_t entry; /* index of the tensor in which they begin */
};

/* The spans that one request fetches. */
struct partial_view_part {
	uint64_t first, count; /* which spans: at most FETCH_RANGE_COUNT_MAX */
	uint64_t bytes, wire_bytes;
};

struct partial_view {
	const struct safetensors *tensors; /* borrowed; those of the daemon's image */
	enum emad_served_dtype served;
	enum dtype wire;       /* the dtype in which parts travel */
	struct file_layout *layout; /* owned; the new image */
	uint64_t *places;      /* owned; where each of the tensors begins in the new image */
	uint64_t span_count, span_capacity;
	struct partial_view_span *spans; /* owned */
	uint64_t count, capacity;
	struct partial_view_part *parts; /* owned */
};

struct partial_view_wish {
	enum emad_served_dtype served;
	const bool *chosen; /* whether each of the tensors is wanted; NULL: all are */
	const struct emad_elements *elements; /* the only elements that are wanted; NULL: whole tensors */
	size_t element_count;
};

/*
 * Plans the parts and the new image. The tensors must live as long as the result. STATUS_EARGUMENT: a tensor has fewer elements than
 * the wish names; else as file_layout_create.
 */
int partial_view_plan(const struct safetensors *tensors, const struct partial_view_wish *wish, struct partial_view *ret_partial,
                      struct reason *reason);
void partial_view_finish(struct partial_view *partial);

/* Writes the body of the request that fetches a part, and returns its size. ranges has room for FETCH_RANGE_COUNT_MAX. */
size_t partial_view_ranges(const struct partial_view *partial, const struct partial_view_part *part, uint8_t *ranges);

/* Puts a part that has come, all wire_bytes of it, into the new image. file: where that image begins in memory. */
void partial_view_spread(const struct partial_view *partial, const struct partial_view_part *part, const uint8_t *body, uint8_t *file);

/*
 * One attempt to load a model from disk. Its state is in the name's note (catalog/load_note.h).
 *
 *     FINDING: the newest manifest --> ALLOCATING: a model and its memory --> FILLING: its averages --> published
 *        ^  | damaged or unreadable                                              | damaged or unreadable
 *        +--+--------------------------------------------------------------------+   (then the checkpoint before it)
 *
 * The newest checkpoint that is whole wins. What cannot be loaded now stays on disk, and the log and the note say why.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/catalog/load_note.h"
#include "daemon/core/store/reading.h"

struct load {
	struct reading reading; /* first, so that its `done` finds the load */
	struct load_note *note;
	struct model *model; /* from LOAD_ALLOCATING on */
	uint32_t slot;
	bool has_failed; /* a checkpoint that is not damaged was left on disk */
	bool is_empty;   /* the directory has no checkpoint to load */
};

/*
 * Each takes the load one step further: at its start, after a step of its reading, and when its memory is there (lack:
 * why it is not, or NULL). They return LOAD_GOES_ON; or it is over, and they return 0 or the shortage that has ended
 * it.
 */
enum { LOAD_GOES_ON = 1 };
int load_find(struct service *service, const struct instant *now, struct load *load);
int load_continue(struct service *service, const struct instant *now, struct load *load, enum reading_result result);
int load_fill(struct service *service, const struct instant *now, struct load *load, const struct reason *lack);

/* Whether an error says that this process lacks memory or descriptors, and nothing about what is on disk. */
bool load_is_shortage(int code);

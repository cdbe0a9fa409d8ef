/*
 * The life cycle of a model in memory, and the pins that keep its memory alive.
 *
 *     ALLOCATING --+----------------------------+--> SERVING <--> IDLE <--> EVICTING
 *        ^         +--> LOADING ----------------+       ^                      |
 *        |         +--> ADAPTING --> INHERITING +       +---- used again ------+
 *        +-----------------+
 *       the predecessor was removed
 *
 *     every state --> DRAINING --> destroyed, as soon as no job pins the model
 *
 * A model that is only on disk has no `struct model`, and so no state here. A rollback and a change of profiles happen within
 * SERVING and have states of their own.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>

struct model;

enum model_state {
	MODEL_ALLOCATING, /* new, and waiting for its memory; a model that is adopted from an earlier daemon starts here too */
	MODEL_LOADING,    /* waiting for its memory, and then for a checkpoint to be read into it */
	MODEL_ADAPTING,   /* a successor that waits for its memory, while its predecessor serves the name */
	MODEL_INHERITING, /* a successor that has its memory, and waits for its predecessor's jobs to end */
	MODEL_SERVING,    /* in use by a trainer, a reader or a request */
	MODEL_IDLE,       /* in use by nobody */
	MODEL_EVICTING,   /* idle, and to be removed from memory as soon as it is on disk */
	MODEL_DRAINING,   /* removed, replaced or evicted: no longer found by its name */
};

/* The only function that changes a model's state. Asserts that the diagram has the transition. */
void model_set_state(struct model *model, enum model_state state);

/* Whether the head segment is there, with the records of the ranks. */
bool model_has_memory(const struct model *model);

/* Whether requests can use the model: SERVING, IDLE or EVICTING. */
bool model_is_available(const struct model *model);

/* Whether the model is the one that its name refers to: available, or about to be. */
bool model_has_name(const struct model *model);

/*
 * A disk job pins its model from submission to completion if it points into the model's memory, or needs the model when it
 * completes. Whoever unpins a model must mark it as changed, so that a draining model is destroyed.
 */
void model_pin(struct model *model);
void model_unpin(struct model *model);

/* Whether a disk job or the workers use the model's memory. No slot may be freed or handed to another model meanwhile. */
bool model_is_pinned(const struct model *model);

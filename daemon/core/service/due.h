/*
 * When each model wants to be looked at next, with the earliest first: a heap whose links are in the models, so that nothing is
 * allocated, and no request costs more because there are others.
 *
 * Loop thread only.
 */
#pragma once

#include <stdint.h>

struct model;
struct service;

struct due {
	uint64_t ms; /* monotonic; 0: the model is not in the heap */
	struct model *child, *next;
	struct model *previous; /* the sibling before it; of a first child the parent */
};

/* Sets when a model wants to be looked at next; UINT64_MAX: never. */
void due_set(struct service *service, struct model *model, uint64_t due_ms);

/* The model that is due first, or NULL. */
struct model *due_first(const struct service *service);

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

/* Sets when a model wants to be looked at next; UINT64_MAX: never. */
void due_set(struct service *service, struct model *model, uint64_t due_ms);

/* The model that is due first, or NULL. */
struct model *due_first(const struct service *service);

/*
 * How a model comes into the service: room is made for it, its memory is ordered, and it replaces its namesake.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/host.h"

struct model;
struct service;

/*
 * Adds a model to the service and orders its memory. other: the model of that name, which it replaces at once, or
 * (inherits) whose successor it becomes; NULL for none.
 */
int service_admit(struct service *service, struct model *model, struct model *other, bool inherits,
                  struct reason *reason);

/* Orders memory, at once or when there is room for it. -ENOMEM. */
int service_order(struct service *service, const struct segment_order *order);

/* Hands an order to the host, and takes it: it is from the heap. */
void service_order_take(struct service *service, struct segment_order *order);

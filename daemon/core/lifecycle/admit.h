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

/* Logs a refusal if it is for lack of memory, so that the operator learns of it too. */
void service_log_refusal(const struct service *service, const struct model *model, int code, const struct reason *reason);

/* Evicts idle models if that is necessary, and orders more memory for a model. Fails as eviction_make_room. */
int service_order_more(struct service *service, const struct model *model, const struct segment_order *order,
		       struct reason *reason);

/* Orders memory. is_late: not before the pending evictions have ended. -ENOMEM. */
int service_order(struct service *service, const struct segment_order *order, bool is_late);

/* The same for an order from the heap, which it takes. */
void service_order_take(struct service *service, struct segment_order *order, bool is_late);

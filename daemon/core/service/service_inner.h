/*
 * What the files of service/ do for each other.
 */
#pragma once

#include "daemon/core/state/service_state.h"

/* ---- service_memory.c -------------------------------------------------------------------------------------------- */

/* Goes on when the host has fulfilled an order, or failed to. Takes the order. */
void service_order_end(struct service *service, const struct instant *now, struct segment_order *order);

/* Hands orders that have waited for room to the host, or fails them. True if there were any, and no model is about to leave. */
bool service_orders_resume(struct service *service, const struct instant *now);

/* ---- service_changes.c ------------------------------------------------------------------------------------------- */

/* Looks at every changed model: next update, freed stages, requests that waited. Every entry point ends with it. */
void service_process_changes(struct service *service, const struct instant *now);

/* Finds out when a model wants to be looked at next: to be called whenever something has happened to it. */
void service_due_note(struct service *service, struct model *model);

/* ---- service_updates.c ------------------------------------------------------------------------------------------- */

/* Keeps time of the model's wait for readers, and logs it when the job's warning is due. */
void service_reader_wait_note(const struct service *service, const struct instant *now, struct model *model);

/* Begins the model's next update, if there is one to begin, and tells of what has been refused since. */
void service_update_begin(struct service *service, const struct instant *now, struct model *model);

/* Ends an update that the workers have finished. */
void service_update_end(struct service *service, const struct instant *now, struct apply *apply);

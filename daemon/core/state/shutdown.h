/*
 * What a service that stops still takes, and what it says of the snapshots that it leaves behind.
 *
 * The service refuses new work. But if some ranks of a model have pushed a step, the other ranks' snapshots of that step are no new
 * work: without them the accepted ones would be in no average, and would be lost if nobody keeps the memory. The service takes them for
 * a moment longer, if the trainers that must push them are there. In a training whose ranks go in step nothing is left over then.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct instant;
struct model;
struct service;

/* Begins the moment in which missing snapshots are still taken. */
void shutdown_begin(struct service *service, const struct instant *now);

/* Whether a snapshot of that rank is still taken. */
bool shutdown_takes(const struct service *service, const struct model *model, uint32_t rank, uint64_t step);

/* Whether the model may still get a step: its last checkpoint is not written before. */
bool shutdown_awaits(const struct service *service, const struct model *model);

/* Ends the moment when it is over, or nothing is missing. Returns true that one time, and marks all models as changed. */
bool shutdown_settle(struct service *service, const struct instant *now);

/* Tells of every snapshot that was accepted and is in no average. */
void shutdown_tell(const struct service *service);

/*
 * Eviction: a model that nobody uses leaves memory, and is loaded from disk when somebody asks for it again.
 *
 *     IDLE --(unused for a minute, or its memory is needed)--> EVICTING: what is not on disk yet is written,
 *                                                              and the files are verified to exist --> DRAINING
 *
 * To make room, unused extra slots are freed first. Then the applicant's own models are evicted before other
 * users', and the least recently updated first. No more are evicted than needed, and none if all of them would not be
 * enough. The applicant's memory is allocated when they are gone.
 *
 * A model that cannot be written stays in memory, unless it is unnamed: a drop-in without name= generates a name and never asks
 * for it again, so such a model is discarded when its memory is needed.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/status.h"

struct instant;
struct model;
struct service;

/* Postpones the eviction of a model that a request asks for. */
void eviction_touch(struct model *model, uint64_t now_ms);

/* Returned beside 0 and errors: there will be room when some models have been written to disk. */
enum { EVICTION_PENDING = 1 };

/*
 * Evicts idle models until the applicant fits into all limits. If that is impossible, evicts none and returns what limits_check
 * does, or -ENOMEM. After EVICTION_PENDING the applicant's order for memory has to wait (service_order).
 * eviction_admit is for a model that is not in the service yet; namesake and replaces are as for limits_usage.
 */
int eviction_make_room(struct service *service, const struct model *applicant, struct reason *reason);
int eviction_admit(struct service *service, const struct model *applicant, const struct model *namesake, bool replaces,
                   struct reason *reason);

/* The same for the bytes that the machine lacks for the applicant. */
int eviction_free_bytes(struct service *service, const struct model *applicant, uint64_t bytes);

/* Whether any model is being evicted. */
bool eviction_is_pending(const struct service *service);

/* A trainer got no memory for its stages. A model without an update is then removed as soon as no other trainer holds it. */
void eviction_abort_start(struct service *service, struct model *model, uint32_t rank);

/* Whether an available model's state lags behind its use, so that eviction_advance must be called. */
bool eviction_is_stale(const struct service *service, const struct model *model);

/* Moves a model between SERVING, IDLE and EVICTING, and takes the next step of its eviction. */
void eviction_advance(struct service *service, const struct instant *now, struct model *model);

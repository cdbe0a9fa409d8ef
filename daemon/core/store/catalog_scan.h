/*
 * Keeps the catalog up to date with the state directory: submits the inspections that it has queued, and the hourly
 * scan.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct call;
struct instant;
struct service;

/* Whether the catalog is up to date on a name. If not, requests that wait for the disk are handled again when it is. */
bool catalog_knows(struct service *service, const struct instant *now, const char *name);

/* The same for all names. It also says yes once the disk has been silent for a second. */
bool catalog_knows_all(struct service *service, const struct instant *now);

/* Scans the state directory now, rather than in the next hour. */
void catalog_rescan(struct service *service, const struct instant *now);

uint64_t catalog_due_ms(const struct service *service);
void catalog_tick(struct service *service, const struct instant *now);

/* As catalog_rescan, for a request that waits for the scan. 0, CALL_WAIT or -ENOMEM. */
int catalog_rescan_for(struct call *call);

/*
 * Models from the segments that an earlier daemon has left behind.
 */
#pragma once

#include <stdint.h>

#include "daemon/core/host.h"

struct service;

/* Does the work of service_recover_memory, and fails as that does. */
int recover_from_memory(struct service *service, const struct instant *now, const struct memory *segments, uint32_t count);

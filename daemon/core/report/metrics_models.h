/*
 * What the metrics say of each model and of each of its profiles.
 */
#pragma once

#include <stdint.h>

#include "daemon/core/report/exposition.h"

struct service;
struct viewer;

/* How many models are shown. */
uint64_t metrics_models_count(const struct service *service, const struct viewer *viewer);

void metrics_models_write(struct exposition *page, const struct service *service);

/*
 * Logs that a run has started, resumed, finished, or lost its trainer.
 *
 * A registration says little about a run: a script also registers only to read the stored run, or to decide whether to
 * resume it. So a run counts as started or resumed at its trainer's first update.
 *
 * Loop thread only.
 */
#pragma once

#include <stdint.h>

struct model;
struct service;

/* Call it whenever an update has begun. It logs only the first one after a registration. */
void run_log_update(const struct service *service, struct model *model);

/* Call it when the trainers of all ranks have closed the run. */
void run_log_finished(const struct service *service, const struct model *model);

/* Call it when the trainer of a rank is gone. It logs nothing if that trainer has finished, or has made no update. */
void run_log_departure(const struct service *service, const struct model *model, uint32_t rank);

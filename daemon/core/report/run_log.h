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

/* Logs "started" or "resumed" at the first update after a registration. Call it whenever an update begins. */
void run_log_update(const struct service *service, struct model *model);

/* Logs that the run has finished. Call it when the trainers of all ranks have closed the run. */
void run_log_finished(const struct service *service, const struct model *model);

/* Logs that a rank's trainer has disconnected, unless it had finished or had made no update. */
void run_log_departure(const struct service *service, const struct model *model, uint32_t rank);

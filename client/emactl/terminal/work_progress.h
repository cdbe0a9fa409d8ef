/*
 * Shows a progress bar whenever a command waits for long work of the daemon.
 */
#pragma once

#include "client/emactl/emactl.h"

/* For all later calls of this thread. emactl is borrowed until the program ends. */
void work_progress_begin(const struct emactl *emactl);

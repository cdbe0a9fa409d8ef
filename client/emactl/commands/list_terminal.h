/*
 * What `list` shows on a terminal: results first, and only what fits. Programs get the full table.
 */
#pragma once

#include "client/emactl/emactl.h"

/* models: the daemon's rows, to which this adds members. 0 or -ENOMEM. */
int list_terminal_print(const struct emactl *emactl, const json_t *models);

/*
 * The limit on open files, which the kernel gives every process: RLIMIT_NOFILE.
 */
#pragma once

#include <stdbool.h>

#include "daemon/core/config/config.h"
#include "proto/wire/status.h"

/* Raises the limit as far as it may be. */
void descriptors_raise(void);

/*
 * Lowers the numbers of segments and of connections to what may be open beside files that are written, so that neither can take all from
 * the other. True, with a sentence for a warning, if somebody has set more than that. For defaults there is no warning.
 */
bool descriptors_fit(const struct config *config, struct settings *settings, struct reason *reason);

/*
 * Compares a snapshot= file with the checksum in its header (proto/format/image.h).
 */
#pragma once

#include "proto/wire/status.h"

/* Returns 0 also for a file without one, such as a snapshot of an earlier release. STATUS_ECORRUPT, -ENOMEM, -errno. */
int snapshot_check(const char *path, struct reason *reason);

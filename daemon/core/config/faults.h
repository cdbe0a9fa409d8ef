/*
 * What is wrong in the settings, or may be meant otherwise than it was taken: one sentence each, with file and line.
 */
#pragma once

#include <stdint.h>

#include "proto/wire/status.h"

enum { CONFIG_FAULT_COUNT_MAX = 20 };

struct config_faults {
	uint32_t count; /* also those for which there was no room */
	int error;      /* the code of the first fault: STATUS_EARGUMENT, or -errno if a file cannot be read */
	struct reason reasons[CONFIG_FAULT_COUNT_MAX];
};

/* Adds a fault. */
void config_fault(struct config_faults *faults, int code, const char *format, ...)
        __attribute__((format(printf, 3, 4)));

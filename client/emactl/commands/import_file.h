/*
 * The file that `emactl import` reads: which of its tensors are the average, and what is known of that.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "client/emactl/emactl.h"
#include "client/emactl/files/foreign_file.h"
#include "client/files/input_file.h"
#include "proto/schedule/profile.h"

struct progress;

/* The command's options. */
enum { IMPORT_PROFILE, IMPORT_UPDATES, IMPORT_STEP, IMPORT_STRIP, IMPORT_KEY, IMPORT_REPLACE };

/* What is to be imported. */
struct import {
	struct input_file source;
	struct foreign_file foreign;  /* what writes the source, if that is a pipe */
	struct safetensors *contents; /* owned */
	const char *prefix; /* of the tensors to take, borrowed from the command line; empty: all */
	char profile[PROFILE_BYTES_MAX + 2]; /* its specification; one byte more, so that the daemon refuses what was cut */
	char profile_name[PROFILE_NAME_BYTES_MAX + 1];
	bool is_schedule_assumed; /* neither the user nor the file has said it */
	uint64_t updates;
	double calls; /* of the schedule, as for emad_weigh; 0: as many as updates */
	uint64_t step;
	uint32_t tensor_count;
	struct emad_tensor *tensors; /* owned; names and shapes are the source's */
	const void **data;           /* owned; into values */
	uint8_t *values;             /* owned */
	uint64_t value_bytes;
};

/*
 * Opens the file that the command line names, and chooses tensors, profile, updates and step. An exit status, with the error
 * printed. import_finish is right on failure too.
 */
int import_prepare(const struct emactl *emactl, struct import *import);
void import_finish(struct import *import);

/* Reads the tensors' values. An exit status, with the error printed. */
int import_read_values(const struct emactl *emactl, struct import *import, struct progress *progress);

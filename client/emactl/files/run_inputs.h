/*
 * Lets merge take runs as it takes files: each one is exported to a temporary file.
 *
 * An argument names a run, as NAME[@STEP][:PROFILE], unless it is a path that exists or looks like a file's.
 */
#pragma once

#include "client/emactl/emactl.h"

#include <limits.h>

struct run_inputs {
	char directory[PATH_MAX]; /* of the temporary files; "": no argument names a run */
	char **paths;             /* owned, with its strings; one for each argument of the command */
	unsigned count;
};

/*
 * best: a metric, which makes every argument a run; or NULL. The files lie beside `output`, or without one in TMPDIR.
 * Returns 0, or prints an error and returns an exit status. run_inputs_close must follow.
 */
int run_inputs_open(const struct emactl *emactl, const char *best, const char *output, struct run_inputs *ret_inputs);

/* Gives the parts of a sum the names of their runs instead of those of the temporary files. */
void run_inputs_name(const struct run_inputs *inputs, struct emad_sum *sum);

void run_inputs_close(struct run_inputs *inputs);

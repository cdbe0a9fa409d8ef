/*
 * Lets merge take runs as it takes files: each one is exported to a temporary file.
 *
 * An argument names a run, as NAME[@STEP][:PROFILE], unless it is a path that exists or looks like a file's.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "client/emactl/terminal/file_progress.h"

struct run_inputs {
	struct scratch scratch; /* open if any argument names a run */
	char **paths;           /* owned, with its strings; one for each argument of the command */
	unsigned count;
};

/*
 * best: a metric, which makes every argument a run; or NULL. The files lie beside `output`, or without one in TMPDIR.
 * Returns 0, or prints an error and returns an exit status. run_inputs_close must follow.
 */
int run_inputs_open(const struct emactl *emactl, const char *best, const char *output, struct run_inputs *ret_inputs);

/* Gives the parts of a sum the names of their runs instead of those of the temporary files. */
void run_inputs_name(struct emad_sum *sum);

/* As output_error, with the same change of names. */
int run_inputs_error(const struct emactl *emactl, const struct run_inputs *inputs, int code, const char *text);

bool run_inputs_has_runs(const struct run_inputs *inputs);

void run_inputs_close(struct run_inputs *inputs);

/*
 * The --exec and --score of watch and tune: runs the user's command for one set of weights, and reads metrics from its output.
 * Functions return an exit status with the error printed.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "client/emactl/watch/placeholders.h"
#include "client/emactl/watch/run_command.h"
#include "proto/util/score_name.h"

struct metric {
	char name[SCORE_NAME_BYTES_MAX + 1];
	enum emad_score_order order; /* as the command line says */
	bool is_found;               /* in the latest run, which has succeeded */
	double value;
};

struct evaluation {
	const struct emactl *emactl;
	const char *command;
	unsigned metric_count;
	struct metric metrics[REPEATED_COUNT_MAX];
	bool has_wrong_keys; /* the latest run has printed numbers, but none of the metrics, so it counts as failed */
	json_t *warnings; /* owned; an array of all that were given, for --json */
	json_t *printed;  /* owned; an object whose keys are the warnings that were printed */
};

/* Takes the metrics from the repeated option: NAME, NAME=min or NAME=max. is_lower: --lower was given. */
int evaluation_init(struct evaluation *evaluation, const struct emactl *emactl, const char *command, bool is_lower);
void evaluation_finish(struct evaluation *evaluation);

/* Warns of a {word} in the command that looks like a placeholder, but is none. Those with a NULL value do not apply. */
void evaluation_check(const struct evaluation *evaluation, const struct placeholder *placeholders);

/* Runs the command, with each placeholder also in the environment: {step} as EMAD_STEP. Its standard output goes to `output`. */
int evaluation_run(struct evaluation *evaluation, const struct placeholder *placeholders, int output, struct command_result *ret_result);

/* Prints a warning unless it was printed before, and adds it to the evaluation's. */
void evaluation_warn(const struct evaluation *evaluation, const char *format, ...) __attribute__((format(printf, 2, 3)));
/* The same for each line of the library's warnings. */
void evaluation_warn_all(const struct evaluation *evaluation, const char *lines);

/*
 * Whether lower is better for a metric: as the command line says, else as the run's scores do, else by the name.
 * scores: that member of the daemon's answer, or NULL.
 */
bool evaluation_is_lower(const struct metric *metric, const json_t *scores);

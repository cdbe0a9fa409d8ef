/*
 * What all files of emactl share. One invocation is one `struct emactl`. A command is a row of a table, from which its options,
 * its help and its parser come.
 *
 * Results go to standard output, everything else to standard error. Functions that may end the program return its exit
 * status, a value of <sysexits.h>.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "client/emactl/terminal/answer.h"
#include "client/emad.h"

struct emactl;

enum { COMMAND_OPTION_COUNT_MAX = 16, REPEATED_COUNT_MAX = 64 };

struct command_option {
	const char *name;     /* without "--"; NULL ends the list */
	char letter;          /* of the short option, or 0 */
	const char *argument; /* the argument's name in the help; NULL: the option takes none */
	const char *text;     /* what the option does, a phrase */
	bool is_repeated;     /* the option may be given several times; a command has one such option at most */
	bool is_pattern;      /* the same for a second option, whose arguments go to `patterns` */
};

struct command {
	const char *name;
	const char *arguments; /* "MODEL [PROFILE]" */
	unsigned argument_count_min, argument_count_max;
	const char *summary;                  /* a phrase for the list of commands */
	const char *text;                     /* what the command does and prints, lines */
	const struct command_option *options; /* the command's own, beside the common ones; may be NULL */
	const char *examples;                 /* lines */
	const char *exits;                    /* exit codes and what they mean for this command, lines */
	int (*run)(struct emactl *emactl);
};

enum { EMACTL_PATIENCE_MS = 10000 };

struct emactl {
	const char *url; /* borrowed from argv; NULL: the library's default */
	const char *directory; /* borrowed; state directories that are read instead of a daemon; NULL: none */
	int connect_ms;  /* how long to wait for the daemon to be there */
	int timeout_ms;  /* how long to wait for an answer; -1: until EMACTL_PATIENCE_MS pass without progress */
	bool is_timeout_given; /* --timeout was given */
	bool is_json;
	bool is_quiet;
	bool is_colour; /* of standard output */
	bool is_help_asked;
	bool is_version_asked;
	const struct command *command;                /* NULL until it is known */
	const char *values[COMMAND_OPTION_COUNT_MAX]; /* of the command's options: NULL, or the argument, or "" */
	unsigned repeated_count;
	const char *repeated[REPEATED_COUNT_MAX]; /* the arguments of the option that may be given several times */
	unsigned pattern_count;
	const char *patterns[REPEATED_COUNT_MAX + 1]; /* ends with NULL */
	unsigned argument_count;
	char **arguments; /* borrowed from argv */
};

/* All commands, in the groups and the order of the help; COMMAND_NAME is in commands/. */
#define COMMANDS_INSPECT(X) X(LIST) X(SHOW) X(TOP) X(PAGE) X(GET) X(DIFF) X(EXPLAIN)
#define COMMANDS_EVALUATE(X) X(WATCH) X(SCORES) X(TUNE)
#define COMMANDS_FILES(X) X(EXPORT) X(IMPORT) X(POSTHOC) X(MERGE) X(VERIFY)
#define COMMANDS_RUNS(X) X(HISTORY) X(CHECKPOINT) X(ROLLBACK) X(PROFILE) X(COPY) X(PRUNE) X(REMOVE)
#define COMMANDS_SERVE(X) X(PUBLISH) X(APPLY)
#define COMMANDS_DAEMON(X) X(PING) X(STATUS) X(DOCTOR) X(START) X(STOP)
#define COMMANDS(X) COMMANDS_INSPECT(X) COMMANDS_EVALUATE(X) COMMANDS_FILES(X) COMMANDS_RUNS(X) COMMANDS_SERVE(X) COMMANDS_DAEMON(X)

#define X(name) extern const struct command COMMAND_##name;
COMMANDS(X)
#undef X

/* ---- arguments.c ---------------------------------------------------------------------------------------------- */

/* The options that every command takes, before or after its name; ended by a NULL name. */
extern const struct command_option COMMON_OPTIONS[];

/*
 * Parses options: without a command those up to the first other argument, else the whole of the command's line. Skips argv[0]. 0
 * and the index of the first argument that is no option, or EX_USAGE with the error printed.
 */
int arguments_parse(struct emactl *emactl, int argc, char **argv, int *ret_index);

/*
 * Parses a whole number within a range; "1e9" is one, too. what: names the option in errors, as "--calls". EX_USAGE with the
 * error printed.
 */
int arguments_number(const struct emactl *emactl, const char *what, const char *text, const uint64_t range[2],
                     uint64_t *ret_number);

/* Parses a time: seconds, or a number with units, as "500ms" and "1h30min". Otherwise as arguments_number. */
int arguments_time(const struct emactl *emactl, const char *what, const char *text, const uint64_t range_ms[2], uint64_t *ret_ms);

/* How long to wait for something that reports no progress. */
int arguments_limit_ms(const struct emactl *emactl);

/* ---- output.c ------------------------------------------------------------------------------------------------- */

/*
 * Prints an error: "emactl: sentence", or with --json {"error":{"code","name","message"}}, to standard error. code: one of the
 * library's. Returns the exit status that goes with the code (output_exit_status).
 */
int output_error(const struct emactl *emactl, int code, const char *format, ...) __attribute__((format(printf, 3, 4)));

/* As output_error, for a call of the library that has just failed, with the library's own sentence. */
int output_library_error(const struct emactl *emactl, int code);

/* The value of <sysexits.h> for a code of the library. */
int output_exit_status(int code);

/* Prints a remark for people on standard error; nothing with --quiet or --json. */
void output_note(const struct emactl *emactl, const char *format, ...) __attribute__((format(printf, 2, 3)));

/* As output_note, but with --json it prints a line of JSON: for what a program's answer has no place for. */
void output_warning(const struct emactl *emactl, const char *format, ...) __attribute__((format(printf, 2, 3)));
/* Prints the library's warnings, of which each line has one, as output_warning does. */
void output_warnings(const struct emactl *emactl, const char *lines);

/* Whether standard output still reaches its reader. Long listings stop if it does not. */
bool output_is_broken(void);

/*
 * Flushes standard output. Returns exit_status, or EX_IOERR with the error printed when something could not be
 * written. A reader that went away (`emactl list | head -1`) is not an error.
 */
int output_finish(const struct emactl *emactl, int exit_status);

/* Prints an answer for programs on a line, and frees it (answer.h). 0; or, if the answer is NULL, an exit status with the error printed. */
int output_answer(const struct emactl *emactl, json_t *answer);

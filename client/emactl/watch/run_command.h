/*
 * Runs a shell command, and does nothing else until it has ended.
 *
 * The command has a process group of its own, so that a Ctrl-C of the terminal reaches this program alone. This program passes
 * the signal on once and waits for the command. At the second signal it kills the command.
 */
#pragma once

#include <stdint.h>

struct command_result {
	int exit_status; /* -1 when a signal ended it */
	int signal;      /* 0 when none did */
	int interrupted_by; /* the first signal that this program got meanwhile, or 0 */
	uint64_t elapsed_us;
};

/*
 * Runs the command by /bin/sh in this program's environment. The command has no input, and `outputs` are its standard output and
 * standard error. -errno: it could not be started.
 */
int run_command(const char *command, const int outputs[2], struct command_result *ret_result);

/*
 * Writes the commands that emactl's messages suggest. People paste them into a shell that may lack this process's
 * options and variables, and whose default daemon may have another run of the same name.
 */
#pragma once

#include "client/emactl/emactl.h"

/* What some commands have beside their first operand. */
struct suggestion {
	const char *operand;       /* a second one, or NULL */
	const char *options[3][2]; /* name and value; "": the option takes none; NULL: it is left out */
	const char *state_dir;     /* for EMAD_STATE_DIR, if this process has none; or NULL */
};

struct command_line {
	char text[2048];
	char quoted[2048 + 2]; /* for a sentence: in apostrophes, or in backticks if it contains one */
};

/*
 * Returns a command with the address of the daemon or directory that `emactl` works on, but never with a password.
 * command: one of emactl's, or another program's if it has a space. operand and more may be NULL.
 */
struct command_line emactl_command(const struct emactl *emactl, const char *command, const char *operand,
				   const struct suggestion *more);

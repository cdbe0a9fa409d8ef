/*
 * Quotes a name or a path for a command that a message suggests, so that the user can paste it into a shell.
 */
#pragma once

struct shell_word {
	char text[512]; /* as long as a whole message */
};

/* Adds quotes only if a shell needs them. It prefers double quotes, because messages put commands in single ones. */
struct shell_word shell_word(const char *text);

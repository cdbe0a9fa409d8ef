/*
 * Quotes a name or a path for a command that a message suggests, so that the user can paste it into a shell.
 */
#pragma once

struct shell_word {
	char text[512]; /* A longer word is truncated, because it would not fit into a message. */
};

/*
 * Returns `text`, in quotes if a shell needs them. It prefers double quotes, because messages put whole commands in
 * single quotes.
 */
struct shell_word shell_word(const char *text);

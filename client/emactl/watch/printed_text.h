/*
 * What programs print for a terminal, reduced to plain lines, and the numbers in them. Pure.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

/* Replaces the first byte of a progress bar in a clean text. The bar ends with its line. */
enum { PRINTED_BAR = '\x01' };

/*
 * Removes escape sequences, ends every line with '\n' alone, writes table borders as '|', and marks progress bars. Of a
 * display that redraws itself only the last state stays. Works in place, and appends a NUL, for which there must be
 * room.
 */
void printed_text_clean(char *text, size_t bytes);

struct printed_number {
	double value; /* a percentage stays one: 91.3 */
	const char *end;
	bool is_integer;
	bool is_wrapped;   /* as in "tensor(0.5)" */
	bool is_ambiguous; /* "1,234", "76.1/93.0", or the first of a list */
};

/*
 * Reads the number at `at`, also as repr() wraps it, with a decimal comma, as a count such as "9134/10000", or as nan or inf.
 * delimiter: separates the cells of the line, and so is no part of a number; 0: none does. False: no number begins there.
 */
bool printed_number_read(const char *at, char delimiter, struct printed_number *ret_number);

/* Finds the next number up to the end of the line. Skips digits in words. NULL: there is none. */
const char *printed_number_next(const char *line, const char *from, struct printed_number *ret_number);

/* Whether a byte may be part of a word. All of UTF-8 beyond ASCII may. */
bool printed_is_word(char c);

const char *printed_line_end(const char *at);

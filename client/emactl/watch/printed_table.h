/*
 * Reads a column of a printed table: with borders, as CSV, or aligned by spaces. Pure.
 *
 * Columns are counted from the right, because rows have titles of several words on the left, and log lines a prefix.
 */
#pragma once

#include "client/emactl/watch/printed_text.h"

struct printed_column {
	char delimiter;   /* ' ' for any run of spaces */
	unsigned index;   /* 0: the last column */
	bool is_aligned;  /* false: the header may just as well be a sentence, so its rows must be all numbers */
	const char *row;  /* the line that was read last */
};

/* Takes the text from `title` to `title_end` in a line for the title of a column. False: it does not end a cell. */
bool printed_column_begin(const char *line, const char *title, const char *title_end, struct printed_column *ret_column);

/* Moves on to the next row, past rules and empty lines, and reads its cell. False: the table has ended. */
bool printed_column_next(struct printed_column *column, struct printed_number *ret_number);

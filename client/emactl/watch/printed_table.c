/*
 * Finds the cells below a title. See printed_table.h.
 */
#include "client/emactl/watch/printed_table.h"

#include <ctype.h>
#include <string.h>

static const char DELIMITERS[] = "|\t;,";

/* The end of a line's cells: without trailing spaces, or a progress bar of which the header is the description. */
static const char *cells_end(const char *line)
{
	const char *end = line + strcspn(line, (const char[]){'\n', PRINTED_BAR, '\0'});

	while (end > line && strchr(" :", end[-1]))
		end--;
	return end;
}

static bool has_gap(const char *from, const char *end)
{
	return end > from && memmem(from, (size_t)(end - from), "  ", 2);
}

/* The delimiter in front of the last title of a header. */
static char delimiter_before(const char *line, const char *title)
{
	while (title > line && title[-1] == ' ')
		title--;
	while (title > line && !strchr(DELIMITERS, title[-1]) && !(title[-1] == ' ' && title[0] == ' '))
		title--;
	return title > line ? title[-1] : ' ';
}

bool printed_column_begin(const char *line, const char *title, const char *title_end, struct printed_column *ret_column)
{
	const char *end = cells_end(line), *at = title_end + strspn(title_end, "\")*"), *next = at + strspn(at, " ");
	struct printed_column column = {.delimiter = ' ', .is_aligned = has_gap(line + strspn(line, " "), end), .row = line};
	bool is_quoted = false;

	if (next >= end)
		column.delimiter = delimiter_before(line, title);
	else if (strchr(DELIMITERS, *next))
		column.delimiter = *next;
	else if (next - at < (column.is_aligned ? 2 : 1))
		return false;
	for (; at < end; at++) {
		is_quoted ^= *at == '"';
		if (column.delimiter == ' ')
			column.index += at[0] == ' ' && at[1] != ' ' && (!column.is_aligned || at[-1] == ' ');
		else
			column.index += *at == column.delimiter && !is_quoted;
	}
	*ret_column = column;
	return true;
}

/* The beginning of the cell that ends at `end`. */
static const char *cell_begin(const char *line, const char *end, char delimiter)
{
	bool is_quoted = false;

	for (; end > line && (is_quoted || end[-1] != delimiter); end--)
		is_quoted ^= end[-1] == '"';
	return end;
}

static bool cell_read(const char *cell, const char *end, char delimiter, struct printed_number *ret_number)
{
	const char *rest;

	if (!printed_number_read(cell + strspn(cell, " "), delimiter, ret_number) || ret_number->end > end)
		return false;
	rest = ret_number->end + strspn(ret_number->end, " %\"*");
	return rest >= end || *rest == '~' || *rest == '(' || ret_number->is_wrapped;
}

static bool row_read(const struct printed_column *column, struct printed_number *ret_number)
{
	const char *line = column->row, *end = cells_end(line);
	const bool is_spaced = column->delimiter == ' ';
	struct printed_number other;

	for (unsigned index = 0;; index++) {
		const char *cell = cell_begin(line, end, column->delimiter);

		if ((index == column->index || is_spaced) && !cell_read(cell, end, column->delimiter, index == column->index ? ret_number : &other))
			return false;
		if (index == column->index && (!is_spaced || column->is_aligned))
			return true;
		end = cell - (cell > line);
		while (is_spaced && end > line && end[-1] == ' ')
			end--;
		if (cell == line || (is_spaced && end == line))
			return index >= column->index;
	}
}

static bool is_rule(const char *line)
{
	for (; *line && *line != '\n'; line++)
		if (isalnum((unsigned char)*line))
			return false;
	return true;
}

bool printed_column_next(struct printed_column *column, struct printed_number *ret_number)
{
	do {
		column->row = printed_line_end(column->row);
		if (!*column->row++)
			return false;
	} while (is_rule(column->row));
	return row_read(column, ret_number);
}

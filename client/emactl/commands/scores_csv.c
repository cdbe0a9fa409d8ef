/*
 * Turns the lists of scores by name into rows by step. See scores_csv.h.
 */
#include "client/emactl/commands/scores_csv.h"

#include "client/emactl/terminal/csv.h"
#include "client/emactl/terminal/format_number.h"

#include <errno.h>
#include <stdbool.h>
#include <stdlib.h>
#include <string.h>

struct cell {
	json_int_t step;
	const char *profile;
	size_t column;
	const json_t *value;
};

static int row_compare(const struct cell *a, const struct cell *b)
{
	return a->step != b->step ? (a->step > b->step) - (a->step < b->step) : strcmp(a->profile, b->profile);
}

static int cell_compare(const void *left, const void *right)
{
	const struct cell *a = left, *b = right;
	const int order = row_compare(a, b);

	return order ? order : (a->column > b->column) - (a->column < b->column);
}

static void rows_write(const struct cell *cell, const struct cell *end, size_t column_count, FILE *stream)
{
	while (cell < end) {
		const struct cell *first = cell;

		fprintf(stream, "%" JSON_INTEGER_FORMAT ",", first->step);
		csv_text_write(first->profile, stream);
		for (size_t column = 0; column < column_count; column++) {
			fputc(',', stream);
			if (cell == end || row_compare(cell, first) != 0 || cell->column != column)
				continue;
			fputs(json_is_number(cell->value) ? format_json_real(json_number_value(cell->value)).text : "NaN", stream);
			cell++;
		}
		fputc('\n', stream);
	}
}

int scores_csv_write(json_t *scores, const char *wanted, FILE *stream)
{
	size_t count = 0, column = 0, i;
	struct cell *cells;
	const char *name;
	json_t *row, *score;

	json_object_foreach(scores, name, row)
		count += json_array_size(json_object_get(row, "scores"));
	cells = calloc(count + 1, sizeof(*cells));
	if (!cells)
		return -ENOMEM;
	count = 0;
	fputs("step,profile", stream);
	json_object_foreach(scores, name, row)
	{
		if (wanted && strcmp(name, wanted) != 0)
			continue;
		fputc(',', stream);
		csv_text_write(name, stream);
		json_array_foreach(json_object_get(row, "scores"), i, score)
		{
			const char *profile = json_string_value(json_object_get(score, "profile"));

			cells[count++] = (struct cell){json_integer_value(json_object_get(score, "step")), profile ? profile : "", column,
			                               json_object_get(score, "value")};
		}
		column++;
	}
	fputc('\n', stream);
	qsort(cells, count, sizeof(*cells), cell_compare);
	rows_write(cells, cells + count, column, stream);
	free(cells);
	return 0;
}

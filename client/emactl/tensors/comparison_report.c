/*
 * Writes the differences for people and for programs. See comparison.h.
 */
#include "client/emactl/tensors/comparison.h"

#include "client/emactl/terminal/format_number.h"
#include "client/emactl/terminal/table.h"
#include "proto/util/sentence.h"

#include <inttypes.h>
#include <stdio.h>

enum { DIGITS = 4 };

/* ---- for people ----------------------------------------------------------------------------------------------- */

static void difference_cells(struct table *table, const struct difference *difference)
{
	const double relative = difference_relative(difference);

	table_cell(table, relative > 0.1 ? TABLE_BAD : TABLE_PLAIN, "%s", format_real(relative, DIGITS).text);
	table_cell(table, TABLE_PLAIN, "%s", format_real(difference_distance(difference), DIGITS).text);
	table_cell(table, TABLE_PLAIN, "%s", format_real(difference->absolute_max, DIGITS).text);
	table_cell(table, TABLE_PLAIN, "%s", format_real(difference_cosine(difference), 8).text);
	table_cell(table, TABLE_PLAIN, "%" PRIu64 " of %" PRIu64, difference->differing_count, difference->element_count);
	table_cell(table, difference->nonfinite_count ? TABLE_BAD : TABLE_PLAIN, "%" PRIu64,
	           difference->nonfinite_count);
}

static int differences_print(const struct comparison *comparison, uint64_t top, bool is_colour)
{
	static const struct table_column COLUMNS[] = {
		{"TENSOR", false}, {"SHAPE", false}, {"DTYPE", false}, {"RELATIVE", false}, {"DISTANCE", false},
		{"LARGEST", false}, {"COSINE", false}, {"ELEMENTS", false}, {"NOT FINITE", true},
	};
	struct table *table = table_create(COLUMNS, sizeof(COLUMNS) / sizeof(COLUMNS[0]));
	uint64_t printed = 0;
	int code;

	for (uint32_t i = 0; i < comparison->pair_count && printed < top; i++) {
		const struct pair *pair = &comparison->pairs[i];

		if (!pair->is_comparable || pair->difference.differing_count == 0)
			continue;
		table_cell(table, TABLE_PLAIN, "%s", pair->a->name);
		table_cell(table, TABLE_PLAIN, "%s", sentence_shape(pair->a->extents, pair->a->dimension_count).text);
		table_cell(table, TABLE_PLAIN, "%s%s%s", safetensors_dtype_name(pair->a),
		           pair->a->dtype != pair->b->dtype ? "/" : "",
		           pair->a->dtype != pair->b->dtype ? safetensors_dtype_name(pair->b) : "");
		difference_cells(table, &pair->difference);
		printed++;
	}
	code = printed ? table_print(table, stdout, is_colour) : 0;
	table_destroy(table);
	if (printed)
		putchar('\n');
	return code;
}

/* Prints a line for each tensor that could not be compared. */
static void others_print(const struct comparison *comparison)
{
	for (uint32_t i = 0; i < comparison->pair_count; i++) {
		const struct pair *pair = &comparison->pairs[i];

		if (pair->is_comparable)
			continue;
		printf("%s",
		       !pair->b ? "only in the first:  " : !pair->a ? "only in the second: " : "shapes differ:      ");
		table_write_safe(stdout, pair->a ? pair->a->name : pair->b->name);
		if (pair->a)
			printf(" %s", sentence_shape(pair->a->extents, pair->a->dimension_count).text);
		if (pair->a && pair->b)
			printf(" and");
		if (pair->b)
			printf(" %s", sentence_shape(pair->b->extents, pair->b->dimension_count).text);
		putchar('\n');
	}
}

static void totals_print(const struct comparison *comparison, uint64_t top)
{
	model_or_file_print(&comparison->a);
	printf("\n");
	model_or_file_print(&comparison->b);
	printf("\n%s in both, %" PRIu32 " differ", format_counted(comparison->compared_count, "tensor").text,
	       comparison->differing_count);
	if (comparison->differing_count > top)
		printf(" (the %" PRIu64 " that differ most are shown)", top);
	if (comparison->only_a_count + comparison->only_b_count + comparison->reshaped_count > 0)
		printf(", %" PRIu32 " only in the first, %" PRIu32 " only in the second, %" PRIu32 " with different "
		       "shapes",
		       comparison->only_a_count, comparison->only_b_count, comparison->reshaped_count);
	printf("\n");
	if (comparison->differing_count > 0)
		printf("in all: relative distance %s, distance %s, largest difference %s, cosine %s\n",
		       format_real(difference_relative(&comparison->total), DIGITS).text,
		       format_real(difference_distance(&comparison->total), DIGITS).text,
		       format_real(comparison->total.absolute_max, DIGITS).text,
		       format_real(difference_cosine(&comparison->total), 8).text);
	else if (!comparison_differs(comparison))
		printf("they are equal\n");
}

int comparison_print(const struct comparison *comparison, uint64_t top, bool is_colour)
{
	int code = differences_print(comparison, top, is_colour);

	if (code)
		return code;
	others_print(comparison);
	if (comparison->only_a_count + comparison->only_b_count + comparison->reshaped_count > 0)
		putchar('\n');
	totals_print(comparison, top);
	return 0;
}

/* ---- for programs --------------------------------------------------------------------------------------------- */

static json_t *difference_answer(const struct difference *difference)
{
	return json_pack("{s:o, s:o, s:o, s:o, s:o, s:o, s:o}",
	                 "elements", answer_number(difference->element_count),
	                 "differing", answer_number(difference->differing_count),
	                 "nonfinite", answer_number(difference->nonfinite_count),
	                 "distance", answer_real(difference_distance(difference)),
	                 "relative", answer_real(difference_relative(difference)),
	                 "largest", answer_real(difference->absolute_max),
	                 "cosine", answer_real(difference_cosine(difference)));
}

static json_t *shape_answer(const struct safetensors_entry *entry)
{
	return answer_numbers(entry->extents, entry->dimension_count);
}

static json_t *pairs_answer(const struct comparison *comparison, uint64_t top)
{
	json_t *rows = json_array();

	for (uint32_t i = 0; i < comparison->pair_count && json_array_size(rows) < top; i++) {
		const struct pair *pair = &comparison->pairs[i];

		if (pair->is_comparable && pair->difference.differing_count > 0)
			answer_append(&rows, answer_add(json_pack(
				"{s:o, s:o, s:s, s:s}",
				"name", answer_text(pair->a->name), "shape", shape_answer(pair->a),
				"a_dtype", safetensors_dtype_name(pair->a),
				"b_dtype", safetensors_dtype_name(pair->b)), difference_answer(&pair->difference)));
	}
	return rows;
}

/* The names of the tensors that only one operand has. */
static json_t *lonely_answer(const struct comparison *comparison, bool is_in_a)
{
	json_t *names = json_array();

	for (uint32_t i = 0; i < comparison->pair_count; i++) {
		const struct pair *pair = &comparison->pairs[i];

		if (is_in_a ? !pair->b : !pair->a)
			answer_append(&names, answer_text(is_in_a ? pair->a->name : pair->b->name));
	}
	return names;
}

static json_t *reshaped_answer(const struct comparison *comparison)
{
	json_t *rows = json_array();

	for (uint32_t i = 0; i < comparison->pair_count; i++) {
		const struct pair *pair = &comparison->pairs[i];

		if (!pair->is_comparable && pair->a && pair->b)
			answer_append(&rows, json_pack("{s:o, s:o, s:o}", "name", answer_text(pair->a->name),
			                               "a_shape", shape_answer(pair->a), "b_shape", shape_answer(pair->b)));
	}
	return rows;
}

json_t *comparison_answer(const struct comparison *comparison, uint64_t top)
{
	json_t *answer = json_pack("{s:o, s:o, s:b, s:o, s:o}",
	                           "a", model_or_file_answer(&comparison->a), "b", model_or_file_answer(&comparison->b),
	                           "is_equal", !comparison_differs(comparison),
	                           "tensors", answer_number(comparison->compared_count),
	                           "differing_tensors", answer_number(comparison->differing_count));
	json_t *lists = json_pack("{s:o, s:o, s:o, s:o}",
	                          "differences", pairs_answer(comparison, top),
	                          "only_in_a", lonely_answer(comparison, true),
	                          "only_in_b", lonely_answer(comparison, false),
	                          "other_shapes", reshaped_answer(comparison));

	return answer_add(answer_add(answer, difference_answer(&comparison->total)), lists);
}

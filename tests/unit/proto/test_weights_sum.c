/*
 * The sum by which weights are known again: what it depends on, and that the parts of a model add up to the whole.
 */
#include "proto/tensor/weights_sum.h"

#include "tests/run_suite.h"

#include <check.h>
#include <stdlib.h>
#include <string.h>

#define SHAPE(...) (const uint64_t[]){__VA_ARGS__}, sizeof((const uint64_t[]){__VA_ARGS__}) / sizeof(uint64_t)

enum { ROWS = 60, COLUMNS = 70 }; /* more elements than the groups that the sum reads */

static struct manifest *manifest_of(const char *name, enum dtype dtype, bool is_buffer)
{
	struct manifest *manifest;

	ck_assert_int_eq(manifest_create(&manifest), 0);
	ck_assert_int_eq(manifest_add_tensor(manifest, name, strlen(name), dtype, is_buffer, SHAPE(ROWS, COLUMNS), NULL), 0);
	return manifest;
}

static uint64_t sum_of(const char *name, enum dtype dtype, bool is_buffer, const void *values)
{
	struct manifest *manifest = manifest_of(name, dtype, is_buffer);
	uint64_t sum;

	ck_assert_int_eq(manifest_add_piece(manifest, NULL, NULL, NULL), 0);
	ck_assert_int_eq(manifest_finish(manifest, NULL), 0);
	sum = weights_sum(manifest, values);
	manifest_destroy(manifest);
	return sum;
}

/* The sum of a box alone, whose values are copied out of the whole tensor. */
static uint64_t box_sum(const uint32_t *values, const uint64_t offsets[2], const uint64_t extents[2])
{
	static uint32_t box[ROWS * COLUMNS];
	struct manifest *manifest = manifest_of("w", DTYPE_F32, false);
	uint64_t sum, count = 0;

	ck_assert_int_eq(manifest_add_piece(manifest, offsets, extents, NULL), 0);
	ck_assert_int_eq(manifest_finish(manifest, NULL), 0);
	for (uint64_t row = 0; row < extents[0]; row++)
		for (uint64_t column = 0; column < extents[1]; column++)
			box[count++] = values[(offsets[0] + row) * COLUMNS + offsets[1] + column];
	sum = weights_sum(manifest, (const uint8_t *)box);
	manifest_destroy(manifest);
	return sum;
}

static void values_fill(uint32_t values[ROWS * COLUMNS])
{
	for (uint32_t i = 0; i < ROWS * COLUMNS; i++)
		values[i] = i * 2654435761U;
}

START_TEST(the_sum_depends_on_name_dtype_and_places_and_not_on_buffers)
{
	static uint32_t values[ROWS * COLUMNS];
	uint32_t first;
	uint64_t sum;

	values_fill(values);
	sum = sum_of("w", DTYPE_F32, false, values);
	ck_assert_uint_eq(sum_of("module.w", DTYPE_F32, false, values), sum);
	ck_assert_uint_ne(sum_of("v", DTYPE_F32, false, values), sum);
	ck_assert_uint_ne(sum_of("w", DTYPE_F16, false, values), sum);
	ck_assert_uint_eq(sum_of("w", DTYPE_F32, true, values), 0);
	first = values[256]; /* the sum reads this element */
	values[256] = values[257];
	values[257] = first;
	ck_assert_uint_ne(sum_of("w", DTYPE_F32, false, values), sum);
}
END_TEST

START_TEST(sums_of_parts_add_up_however_a_tensor_is_divided)
{
	static uint32_t values[ROWS * COLUMNS];
	uint64_t sum;

	values_fill(values);
	sum = sum_of("w", DTYPE_F32, false, values);
	for (uint64_t row = 0; row <= ROWS; row += 7)
		for (uint64_t column = 0; column <= COLUMNS; column += 9) {
			uint64_t parts = 0;

			for (int part = 0; part < 4; part++) {
				const bool is_lower = part / 2, is_right = part % 2;

				parts += box_sum(values, (const uint64_t[]){is_lower ? row : 0, is_right ? column : 0},
				                 (const uint64_t[]){is_lower ? ROWS - row : row, is_right ? COLUMNS - column : column});
			}
			ck_assert_uint_eq(parts, sum);
		}
}
END_TEST

START_TEST(every_element_of_a_small_tensor_changes_the_sum)
{
	const uint64_t count = (2 * SUM_GROUP_COUNT_MAX - 1) * SUM_GROUP_ELEMENTS;
	uint8_t *values = calloc(count, 1);
	struct manifest *manifest;

	ck_assert_int_eq(manifest_create(&manifest), 0);
	ck_assert_int_eq(manifest_add_tensor(manifest, "w", 1, DTYPE_I8, false, &count, 1, NULL), 0);
	ck_assert_int_eq(manifest_add_piece(manifest, NULL, NULL, NULL), 0);
	ck_assert_int_eq(manifest_finish(manifest, NULL), 0);
	for (uint64_t i = 0; i < count; i++) {
		values[i] = 1;
		ck_assert_uint_ne(weights_sum(manifest, values), 0);
		values[i] = 0;
	}
	manifest_destroy(manifest);
	free(values);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("weights_sum");

	tcase_add_test(tcase, the_sum_depends_on_name_dtype_and_places_and_not_on_buffers);
	tcase_add_test(tcase, sums_of_parts_add_up_however_a_tensor_is_divided);
	tcase_add_test(tcase, every_element_of_a_small_tensor_changes_the_sum);
	return run_suite(suite_of(tcase));
}

/*
 * Which tensors are meant: names, patterns, and what is said when none is.
 */
#include "client/view/selection.h"

#include "proto/format/safetensors_write.h"
#include "proto/wire/limits.h"
#include "tests/run_suite.h"
#include "tests/unit/failing_heap.h"

#include <check.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>

enum { COUNT = 5 };

/* In the order of a file. */
static const char *const NAMES[COUNT] = {"head.weight", "head.bias", "body.weight", "w[0]", "w0"};

static struct safetensors *tensors;

static void setup(void)
{
	uint8_t header[1024] = {0};
	size_t used = 8;

	for (int i = 0; i < COUNT; i++)
		used += (size_t)snprintf((char *)header + used, sizeof(header) - used,
		                         "%s\"%s\":{\"dtype\":\"F32\",\"shape\":[1],\"data_offsets\":[%d,%d]}", i ? "," : "{",
		                         NAMES[i], 4 * i, 4 * i + 4);
	header[used++] = '}';
	header[0] = (uint8_t)(used - 8);
	header[1] = (uint8_t)((used - 8) >> 8);
	ck_assert_int_eq(safetensors_parse(header, used, used + 4 * COUNT, &tensors, NULL), 0);
}

static void teardown(void)
{
	safetensors_destroy(tensors);
}

/* Which are chosen, a letter each. */
static const char *chosen_by(const char *const *texts, size_t count)
{
	static char letters[COUNT + 1];
	struct reason reason = {""};
	bool *chosen;

	ck_assert_msg(selection_create(tensors, texts, count, "net", &chosen, &reason) == 0, "%s", reason.text);
	for (int i = 0; i < COUNT; i++)
		letters[i] = chosen[i] ? '1' : '0';
	free(chosen);
	return letters;
}

#define CHOSEN(...) chosen_by((const char *const[]){__VA_ARGS__}, sizeof((const char *const[]){__VA_ARGS__}) / sizeof(char *))

START_TEST(names_and_patterns_add_up)
{
	ck_assert_str_eq(CHOSEN("body.weight"), "00100");
	ck_assert_str_eq(CHOSEN("head.*"), "11000");
	ck_assert_str_eq(CHOSEN("*.weight", "head.bias", "head.*"), "11100");
	ck_assert_str_eq(CHOSEN("*"), "11111");
	ck_assert_str_eq(CHOSEN("[bh]*.??as"), "01000");
	ck_assert_str_eq(chosen_by(NULL, 0), "00000");
}
END_TEST

START_TEST(a_name_that_looks_like_a_pattern_is_a_name)
{
	ck_assert_str_eq(CHOSEN("w[0]"), "00010");
	ck_assert_str_eq(CHOSEN("w[0-1]"), "00001");
	ck_assert_str_eq(CHOSEN("w*"), "00011");
}
END_TEST

START_TEST(what_means_none_is_told_the_nearest)
{
	static const struct {
		const char *text, *sentence;
	} CASES[] = {
		{"head.wieght", "model 'net' has no tensor 'head.wieght' in this EMA; the nearest is 'head.weight'"},
		{"", "model 'net' has no tensor '' in this EMA; the nearest is 'w0'"},
		{"bady.*", "model 'net' has no tensor that matches 'bady.*' in this EMA; the nearest is 'body.weight'"},
		{"*.baas", "model 'net' has no tensor that matches '*.baas' in this EMA; the nearest is 'head.bias'"},
		{"?", "model 'net' has no tensor that matches '?' in this EMA; the nearest is 'head.weight'"},
	};

	for (size_t i = 0; i < sizeof(CASES) / sizeof(CASES[0]); i++) {
		const char *const texts[] = {"*", CASES[i].text};
		struct reason reason = {""};
		bool *chosen = NULL;

		ck_assert_int_eq(selection_create(tensors, texts, 2, "net", &chosen, &reason), -ENOENT);
		ck_assert_str_eq(reason.text, CASES[i].sentence);
		ck_assert_ptr_null(chosen);
	}
}
END_TEST

START_TEST(null_is_no_name)
{
	const char *const texts[] = {"*", NULL};
	struct reason reason;
	bool *chosen;

	ck_assert_int_eq(selection_create(tensors, texts, 2, "net", &chosen, &reason), STATUS_EARGUMENT);
	ck_assert_str_eq(reason.text, "tensor 1 of 2 is NULL");
}
END_TEST

START_TEST(what_is_not_kept_is_forgotten)
{
	const bool chosen[COUNT] = {false, true, false, true, true};

	safetensors_keep(tensors, chosen);
	ck_assert_uint_eq(tensors->entry_count, 3);
	ck_assert_str_eq(tensors->entries[0].name, "head.bias");
	ck_assert_uint_eq(tensors->entries[0].offset % 4, tensors->data_offset % 4);
	for (int i = 0; i < COUNT; i++)
		ck_assert_int_eq(safetensors_find(tensors, NAMES[i]) != NULL, chosen[i]);
	ck_assert_ptr_eq(safetensors_find(tensors, "w0"), &tensors->entries[2]);
	safetensors_keep(tensors, (const bool[3]){false, false, false});
	ck_assert_ptr_null(safetensors_find(tensors, "w0"));
}
END_TEST

/* The processor's time for choosing each second tensor of so many by its name. */
static double choice_time(uint32_t count, uint32_t rounds)
{
	const size_t capacity = 96 * (size_t)count + 64;
	uint8_t *header = calloc(1, capacity);
	const char **texts = calloc(count, sizeof(*texts));
	struct safetensors *many;
	size_t used = SAFETENSORS_SIZE_BYTES;
	clock_t taken = 0;

	ck_assert(header && texts);
	for (uint32_t i = 0; i < count; i++)
		used += (size_t)snprintf((char *)header + used, capacity - used,
		                         "%s\"layers.%u.weight\":{\"dtype\":\"F32\",\"shape\":[1],\"data_offsets\":[%u,%u]}",
		                         i ? "," : "{", i, 4 * i, 4 * i + 4);
	header[used++] = '}';
	safetensors_write_size(header, used - SAFETENSORS_SIZE_BYTES);
	ck_assert_int_eq(safetensors_parse(header, used, used + 4 * (uint64_t)count, &many, NULL), 0);
	for (uint32_t i = 1; i < count; i += 2)
		texts[i / 2] = many->entries[i].name;
	for (uint32_t round = 0; round < rounds; round++) {
		const clock_t begun = clock();
		bool *chosen = NULL;
		uint32_t right = 0;

		ck_assert_int_eq(selection_create(many, texts, count / 2, "net", &chosen, NULL), 0);
		taken += clock() - begun;
		for (uint32_t i = 0; i < count; i++)
			right += chosen[i] == i % 2;
		ck_assert_uint_eq(right, count);
		free(chosen);
	}
	safetensors_destroy(many);
	free(texts);
	free(header);
	return (double)taken / rounds;
}

START_TEST(as_many_names_as_there_may_be_are_not_compared_each_with_each)
{
	const double few = choice_time(TENSOR_COUNT_MAX / 250, 250), many = choice_time(TENSOR_COUNT_MAX, 1);

	/* 250 times as many: it would be 62500 times as long. */
	ck_assert_double_lt(many, 10000 * few);
}
END_TEST

static int attempt(void *context)
{
	const char *const texts[] = {"*.weight", "w0"};
	bool *chosen = NULL;
	int code = selection_create(context, texts, 2, "net", &chosen, NULL);

	free(chosen);
	return code;
}

START_TEST(the_allocation_may_fail)
{
	ck_assert_uint_eq(failing_heap_sweep(attempt, tensors), 1);
}
END_TEST

int main(void)
{
	TCase *cases = tcase_create("selection");

	tcase_add_checked_fixture(cases, setup, teardown);
	tcase_add_test(cases, names_and_patterns_add_up);
	tcase_add_test(cases, a_name_that_looks_like_a_pattern_is_a_name);
	tcase_add_test(cases, what_means_none_is_told_the_nearest);
	tcase_add_test(cases, null_is_no_name);
	tcase_add_test(cases, what_is_not_kept_is_forgotten);
	tcase_add_test(cases, as_many_names_as_there_may_be_are_not_compared_each_with_each);
	tcase_add_test(cases, the_allocation_may_fail);
	return run_suite(suite_of(cases));
}

/*
 * What readers get of a real daemon: views, whole or in parts, in other dtypes, and as files.
 *
 * Runs in one process (NNG aborts in forked children), hence CK_NOFORK.
 */
#include "client/emad.h"
#include "tests/integration/calls.h"
#include "tests/integration/small_model.h"
#include "tests/run_suite.h"

#include <check.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <unistd.h>

START_TEST(a_view_lists_its_tensors_in_order_without_holes)
{
	struct emad_trainer *trainer = trainer_of("order", NULL);
	struct emad_view_tensor tensor, found;
	struct emad_view_info facts;
	struct emad_view *view;
	const uint8_t *end = NULL;

	push_value(trainer, 1, 1, EMAD_STARTED);
	OK(emad_view_open(client, "order", NULL, 1, -1, &view));
	OK(emad_view_info(view, &facts));
	for (uint64_t i = 0; i < facts.tensor_count; i++) {
		OK(emad_view_tensor(view, i, &tensor));
		OK(emad_view_find(view, tensor.name, &found));
		ck_assert_ptr_eq(found.data, tensor.data);
		if (end)
			ck_assert_ptr_eq(tensor.data, end);
		end = (const uint8_t *)tensor.data + tensor.bytes;
	}
	ck_assert_ptr_eq(end, facts.image + facts.image_bytes);
	FAILS(-ENOENT, emad_view_tensor(view, facts.tensor_count, &tensor));
	FAILS(-ENOENT, emad_view_find(view, "module.net.weight", &tensor));
	emad_view_close(view);
	emad_trainer_close(trainer);
}
END_TEST

/* The memory that says what the others are can't even be read. */
START_TEST(a_tensor_is_found_without_reading_what_the_header_says_of_others)
{
	enum { MANY = 10000 };
	static char names[MANY][24];
	static struct emad_tensor many[MANY];
	static const void *data[MANY];
	static float values[MANY];
	const uint64_t page = (uint64_t)sysconf(_SC_PAGESIZE);
	struct emad_trainer *trainer;
	struct emad_client *patient;
	struct emad_view_tensor found;
	struct emad_view_info facts;
	struct emad_view *view;
	const uint8_t *metadata;

	for (int i = 0; i < MANY; i++) {
		snprintf(names[i], sizeof(names[i]), "layer.%d", i);
		many[i] = (struct emad_tensor){.name = names[i], .dtype = EMAD_F32};
		values[i] = (float)i;
		data[i] = &values[i];
	}
	OK(emad_trainer_open(client, "many", many, MANY, NULL, &trainer));
	OK(emad_push(trainer, 1, data, EMAD_PUSH_WAIT, TIMEOUT_MS, NULL));
	OK(emad_client_open(shared.url, TIMEOUT_MS, &patient));
	OK(emad_view_open(patient, "many", NULL, 1, -1, &view));
	OK(emad_view_facts(view, &facts));
	metadata = memmem(facts.image, facts.image_bytes, "\"__metadata__\"", 14);
	ck_assert(metadata && metadata > facts.image + 100 * page);
	ck_assert_int_eq(mprotect((void *)(uintptr_t)(facts.image + page), (uint64_t)(metadata - facts.image) / page * page - page,
	                          PROT_NONE), 0);
	OK(emad_view_info(view, &facts));
	ck_assert_uint_eq(facts.tensor_count, MANY);
	ck_assert_str_eq(emad_view_metadata(view, "emad.step"), "1");
	for (int i = 1; i < MANY; i += MANY / 10) {
		OK(emad_view_find(view, names[i], &found));
		ck_assert_float_eq(*(const float *)found.data, (float)i);
	}
	emad_view_close(view);
	emad_client_close(patient);
	emad_trainer_close(trainer);
}
END_TEST

START_TEST(a_view_outlives_its_client_and_its_model)
{
	struct emad_trainer *trainer = trainer_of("outlive", &halves_options);
	struct emad_client *other;
	struct emad_view *view;
	uint64_t freed_bytes = 0;

	push_value(trainer, 1, 3, EMAD_STARTED);
	OK(emad_client_open(shared.url, -1, &other));
	OK(emad_view_open(other, "outlive", NULL, 0, -1, &view));
	emad_client_close(other);
	emad_trainer_close(trainer);
	OK(emad_remove(client, "outlive", -1, &freed_bytes));
	ck_assert_uint_gt(freed_bytes, 0);
	FAILS(EMAD_ENOMODEL, emad_remove(client, "outlive", -1, NULL));
	view_holds(view, 3, 3);
	emad_view_close(view);
}
END_TEST

START_TEST(a_view_that_cannot_be_had_is_refused_with_the_reason)
{
	struct emad_trainer *trainer = trainer_of("views", &halves_options);
	int patience_ms = 100;
	struct emad_view *view = NULL;

	FAILS(EMAD_ENOMODEL, emad_view_open(client, "views/none", NULL, 0, -1, &view));
	FAILS(EMAD_ENOVERSION, emad_view_open(client, "views", NULL, 0, -1, &view));
	push_value(trainer, 5, 1, EMAD_STARTED);
	FAILS(EMAD_ENOPROFILE, emad_view_open(client, "views", "none", 0, -1, &view));
	/* On a busy machine the daemon's answer may come too late. */
	do
		FAILS(EMAD_ETIMEOUT, emad_view_open(client, "views", NULL, 6, patience_ms, &view));
	while (!strstr(emad_error(), "5") && (patience_ms *= 10) < TIMEOUT_MS);
	ck_assert_ptr_nonnull(strstr(emad_error(), "5"));
	ck_assert_ptr_null(view);
	emad_trainer_close(trainer);
}
END_TEST

static int stop_at_once(void *context, uint64_t done_bytes, uint64_t total_bytes)
{
	uint64_t *calls = context;

	ck_assert_uint_le(done_bytes, total_bytes);
	++*calls;
	return 1;
}

static int count_calls(void *context, uint64_t done_bytes, uint64_t total_bytes)
{
	uint64_t *last = context;

	/* The first call has 0 bytes: it comes before there is a file. */
	ck_assert(done_bytes > *last || done_bytes == 0);
	ck_assert_uint_le(done_bytes, total_bytes);
	*last = done_bytes;
	return 0;
}

START_TEST(an_export_writes_the_image_as_it_is_or_leaves_the_path_alone)
{
	struct emad_trainer *trainer = trainer_of("export", &halves_options);
	uint64_t calls = 0, last = 0;
	const struct emad_export_options stopped = {0, -1, EMAD_DTYPE_KEPT, stop_at_once, &calls};
	const struct emad_export_options counted = {1, -1, EMAD_DTYPE_KEPT, count_calls, &last};
	struct emad_export_info exported;
	struct emad_view_info facts;
	struct emad_view *view;
	struct stat file;
	char path[96];
	uint8_t *bytes;
	FILE *stream;

	push_value(trainer, 1, 1, EMAD_STARTED);
	snprintf(path, sizeof(path), "%s/file.safetensors", shared.directory);
	FAILS(-ECANCELED, emad_export(client, "export", NULL, path, &stopped, NULL));
	ck_assert_uint_eq(calls, 1);
	ck_assert_int_eq(stat(path, &file), -1);
	FAILS(-EISDIR, emad_export(client, "export", NULL, shared.directory, NULL, NULL));
	FAILS(-ENOENT, emad_export(client, "export", NULL, "/nonexistent/file", NULL, NULL));

	OK(emad_export(client, "export", "slow", path, &counted, &exported));
	ck_assert_uint_eq(exported.step, 1);
	ck_assert_uint_eq(exported.overflow_count, 0);
	ck_assert_uint_eq(last, exported.file_bytes);
	OK(emad_view_open(client, "export", "slow", 1, -1, &view));
	OK(emad_view_info(view, &facts));
	ck_assert_uint_eq(exported.tensor_count, facts.tensor_count);
	ck_assert_int_eq(stat(path, &file), 0);
	ck_assert_uint_eq((uint64_t)file.st_size, facts.image_bytes);
	bytes = malloc(facts.image_bytes);
	stream = fopen(path, "re");
	ck_assert(bytes && stream);
	ck_assert_uint_eq(fread(bytes, 1, facts.image_bytes, stream), facts.image_bytes);
	ck_assert_mem_eq(bytes, facts.image, facts.image_bytes);
	fclose(stream);
	free(bytes);
	emad_view_close(view);
	emad_trainer_close(trainer);
}
END_TEST

/* The bytes of a file; the caller frees them. */
static uint8_t *file_bytes(const char *path, uint64_t *ret_bytes)
{
	struct stat facts;
	uint8_t *bytes;
	FILE *stream;

	ck_assert_int_eq(stat(path, &facts), 0);
	bytes = malloc((size_t)facts.st_size + 1);
	stream = fopen(path, "re");
	ck_assert(bytes && stream);
	ck_assert_uint_eq(fread(bytes, 1, (size_t)facts.st_size, stream), (size_t)facts.st_size);
	fclose(stream);
	bytes[facts.st_size] = '\0';
	*ret_bytes = (uint64_t)facts.st_size;
	return bytes;
}

static uint16_t bf16_at(const uint8_t *bytes, uint64_t index)
{
	uint16_t bits;

	memcpy(&bits, bytes + 2 * index, sizeof(bits));
	return bits;
}

START_TEST(an_export_in_another_dtype_has_a_header_of_its_own)
{
	/* All other options are 0: any version, and no time to wait for one. */
	const struct emad_export_options options = {.dtype = EMAD_AS_BF16}, wrong = {.dtype = EMAD_AS_F8_E5M2 + 1};
	struct emad_trainer *trainer = trainer_of("export-bf16", &halves_options);
	const uint64_t elements = WEIGHT_COUNT + BIAS_COUNT + 1;
	struct emad_export_info info;
	uint64_t calls = 0, last = 0, begin, bytes;
	const struct emad_export_options stopped = {0, -1, EMAD_AS_BF16, stop_at_once, &calls};
	const struct emad_export_options counted = {0, -1, EMAD_AS_F64, count_calls, &last};
	char path[96];
	uint8_t *file;

	push_value(trainer, 4, 1, EMAD_STARTED);
	snprintf(path, sizeof(path), "%s/bf16.safetensors", shared.directory);
	FAILS(EMAD_EARGUMENT, emad_export(client, "export-bf16", NULL, path, &wrong, NULL));
	FAILS(-ECANCELED, emad_export(client, "export-bf16", NULL, path, &stopped, NULL));
	ck_assert_int_eq(access(path, F_OK), -1);
	OK(emad_export(client, "export-bf16", NULL, path, &options, &info));
	ck_assert_uint_eq(info.step, 4);
	ck_assert_uint_eq(info.tensor_count, TENSOR_COUNT);
	ck_assert_uint_eq(info.overflow_count, 0);
	ck_assert_str_eq(info.overflow_tensor, "");
	file = file_bytes(path, &bytes);
	ck_assert_uint_eq(bytes, info.file_bytes);
	memcpy(&begin, file, sizeof(begin));
	begin += sizeof(begin);
	ck_assert_uint_eq(begin % 4096, 0);
	ck_assert_uint_eq(bytes, begin + sizeof(int64_t) + 2 * elements);
	ck_assert_ptr_nonnull(strstr((const char *)file + 8, "\"emad.dtype\":\"BF16\""));
	ck_assert_ptr_nonnull(strstr((const char *)file + 8, "\"emad.step\":\"4\""));
	/* The counter is first now, then come the weights 1, 2, 3, ...: 257 lies between two bfloat16 values, and is rounded to even. */
	ck_assert_uint_eq(file[begin], 1);
	ck_assert_uint_eq(bf16_at(file + begin + 8, 0), 0x3f80);
	ck_assert_uint_eq(bf16_at(file + begin + 8, 256), 0x4380);
	ck_assert_uint_eq(bf16_at(file + begin + 8, 999), 0x447a);
	free(file);
	OK(emad_export(client, "export-bf16", NULL, path, &counted, &info));
	ck_assert_uint_eq(last, info.file_bytes);
	ck_assert_uint_eq(info.file_bytes, begin + sizeof(int64_t) + sizeof(double) * elements);
	OK(emad_export(client, "export-bf16", NULL, path, NULL, &info));
	ck_assert_uint_eq(info.file_bytes % 4096, (sizeof(int64_t) + sizeof(float) * elements) % 4096);
	emad_trainer_close(trainer);
}
END_TEST

START_TEST(an_export_counts_what_is_too_large_for_its_dtype_and_names_the_first_tensor)
{
	const struct emad_export_options f16 = {.dtype = EMAD_AS_F16}, bf16 = {.dtype = EMAD_AS_BF16};
	const struct emad_export_options e4m3 = {.dtype = EMAD_AS_F8_E4M3};
	struct emad_trainer *trainer = trainer_of("export-large", &halves_options);
	struct emad_export_info info;
	char path[96];

	/* 65519 is the largest whole number that F16 does not round to infinity. The pattern ends there. */
	push_value(trainer, 1, 64520, EMAD_STARTED);
	snprintf(path, sizeof(path), "%s/large.safetensors", shared.directory);
	OK(emad_export(client, "export-large", NULL, path, &f16, &info));
	ck_assert_uint_eq(info.overflow_count, 0);
	push_value(trainer, 2, 64520 + 3 * 2, EMAD_APPLIED);
	ck_assert_int_eq(emad_export(client, "export-large", NULL, path, &f16, &info), EMAD_ELIMIT);
	ck_assert_ptr_nonnull(strstr(emad_error(), "net.weight"));
	OK(emad_export(client, "export-large", NULL, path, &bf16, &info));
	ck_assert_uint_eq(info.overflow_count, 0);
	ck_assert_int_eq(emad_export(client, "export-large", NULL, path, &e4m3, &info), EMAD_ELIMIT);
	emad_trainer_close(trainer);
}
END_TEST

START_TEST(tensors_are_read_in_the_dtype_asked_for)
{
	struct emad_trainer *trainer = trainer_of("read", &halves_options);
	static uint16_t halves_read[WEIGHT_COUNT + 1];
	struct emad_view_info facts;
	struct emad_view *view;
	uint64_t i;

	push_value(trainer, 1, 1, EMAD_STARTED);
	OK(emad_view_open(client, "read", NULL, 0, -1, &view));
	OK(emad_view_read_named(view, "net.weight", EMAD_AS_F16, halves_read, 2 * WEIGHT_COUNT));
	ck_assert_uint_eq(halves_read[0], 0x3c00);
	ck_assert_uint_eq(halves_read[WEIGHT_COUNT - 1], 0x63d0);
	FAILS(-ENOENT, emad_view_read_named(view, "net", EMAD_AS_F16, halves_read, sizeof(halves_read)));
	FAILS(EMAD_EARGUMENT, emad_view_read_named(view, NULL, EMAD_AS_F16, halves_read, sizeof(halves_read)));
	OK(emad_view_info(view, &facts));
	for (i = 0; i < facts.tensor_count; i++) {
		struct emad_view_tensor tensor;
		int64_t counter = 0;

		OK(emad_view_tensor(view, i, &tensor));
		if (tensor.dtype == EMAD_I64) {
			OK(emad_view_read(view, i, EMAD_AS_BF16, &counter, sizeof(counter)));
			ck_assert(counter == 1);
			FAILS(EMAD_EARGUMENT, emad_view_read(view, i, EMAD_AS_BF16, &counter, sizeof(counter) - 1));
		} else if (tensor.dimension_count == 2) {
			memset(halves_read, 0xff, sizeof(halves_read));
			OK(emad_view_read(view, i, EMAD_AS_F16, halves_read, 2 * WEIGHT_COUNT));
			ck_assert_uint_eq(halves_read[0], 0x3c00);
			ck_assert_uint_eq(halves_read[WEIGHT_COUNT - 1], 0x63d0);
			ck_assert_uint_eq(halves_read[WEIGHT_COUNT], 0xffff);
			FAILS(EMAD_EARGUMENT, emad_view_read(view, i, EMAD_AS_F16, halves_read, 2 * WEIGHT_COUNT - 1));
			ck_assert_ptr_nonnull(strstr(emad_error(), "120000 elements of dtype F16"));
			ck_assert_ptr_nonnull(strstr(emad_error(), "239999"));
			FAILS(EMAD_EARGUMENT, emad_view_read(view, i, EMAD_AS_F16, NULL, 2 * WEIGHT_COUNT));
			FAILS(EMAD_EARGUMENT, emad_view_read(view, i, 77, halves_read, sizeof(halves_read)));
		} else {
			float kept = 0;

			OK(emad_view_read(view, i, EMAD_DTYPE_KEPT, tensor.bytes == 4 ? &kept : (void *)halves_read,
			                  tensor.bytes));
			ck_assert(tensor.bytes != 4 || kept == 1);
		}
	}
	FAILS(-ENOENT, emad_view_read(view, i, EMAD_AS_F16, halves_read, sizeof(halves_read)));
	FAILS(EMAD_EARGUMENT, emad_view_read(NULL, 0, EMAD_AS_F16, halves_read, sizeof(halves_read)));
	emad_view_close(view);
	emad_trainer_close(trainer);
}
END_TEST

START_TEST(a_view_may_have_some_tensors_alone_and_another_dtype)
{
	const char *const names[] = {"net.w*"}, *const wrong[] = {"net.weihgt"};
	const struct emad_view_options options = {
		.timeout_ms = -1, .dtype = EMAD_AS_F16, .tensors = names, .tensor_count = 1};
	const struct emad_view_options none = {.timeout_ms = -1, .tensors = wrong, .tensor_count = 1};
	const struct emad_view_options other = {.timeout_ms = -1, .dtype = 77};
	struct emad_trainer *trainer = trainer_of("some", &halves_options);
	static uint16_t halves_read[WEIGHT_COUNT];
	struct emad_view_tensor tensor;
	struct emad_view_info facts;
	struct emad_view *view;

	push_value(trainer, 1, 1, EMAD_STARTED);
	OK(emad_view_open_with(client, "some", NULL, &options, &view));
	OK(emad_view_info(view, &facts));
	ck_assert_uint_eq(facts.tensor_count, 1);
	OK(emad_view_tensor(view, 0, &tensor));
	ck_assert_str_eq(tensor.name, "net.weight");
	FAILS(-ENOENT, emad_view_tensor(view, 1, &tensor));
	FAILS(-ENOENT, emad_view_find(view, "net.bias", &tensor));
	for (int turn = 0; turn < 2; turn++) {
		memset(halves_read, 0, sizeof(halves_read));
		OK(emad_view_read(view, 0, turn ? EMAD_AS_F16 : EMAD_DTYPE_KEPT, halves_read, sizeof(halves_read)));
		ck_assert_uint_eq(halves_read[0], 0x3c00);
		ck_assert_uint_eq(halves_read[WEIGHT_COUNT - 1], 0x63d0);
	}
	FAILS(EMAD_EARGUMENT, emad_view_read(view, 0, EMAD_AS_BF16, halves_read, sizeof(halves_read)));
	ck_assert_ptr_nonnull(strstr(emad_error(), "was opened as F16, and cannot be read as BF16"));
	emad_view_close(view);
	FAILS(-ENOENT, emad_view_open_with(client, "some", NULL, &none, &view));
	ck_assert_ptr_nonnull(strstr(emad_error(), "the nearest is 'net.weight'"));
	FAILS(EMAD_EARGUMENT, emad_view_open_with(client, "some", NULL, &other, &view));
	OK(emad_view_open_with(client, "some", NULL, NULL, &view));
	emad_view_close(view);
	emad_trainer_close(trainer);
}
END_TEST

START_TEST(a_range_of_an_image_is_read_as_it_lies_in_it)
{
	struct emad_trainer *trainer = trainer_of("range", &halves_options);
	uint8_t bytes[100];
	struct emad_range range = {.offset = 3, .bytes = sizeof(bytes), .buffer = bytes, .timeout_ms = -1};
	struct emad_view_info facts, found;
	struct emad_view *view;

	FAILS(EMAD_ENOVERSION, emad_image_read(client, "range", NULL, &range, NULL));
	push_value(trainer, 1, 1, EMAD_STARTED);
	OK(emad_view_open(client, "range", NULL, 0, -1, &view));
	OK(emad_view_info(view, &facts));
	OK(emad_image_read(client, "range", NULL, &range, &found));
	ck_assert_mem_eq(bytes, facts.image + 3, sizeof(bytes));
	ck_assert_uint_eq(found.image_bytes, facts.image_bytes);
	ck_assert_uint_eq(found.version, facts.version);
	ck_assert_ptr_null(found.image);
	range.offset = facts.image_bytes - sizeof(bytes) + 1;
	FAILS(EMAD_EARGUMENT, emad_image_read(client, "range", NULL, &range, &found));
	range.buffer = NULL;
	FAILS(EMAD_EARGUMENT, emad_image_read(client, "range", NULL, &range, &found));
	FAILS(EMAD_EARGUMENT, emad_image_read(client, "range", NULL, NULL, &found));
	range = (struct emad_range){.timeout_ms = -1};
	OK(emad_image_read(client, "range", NULL, &range, NULL));
	emad_view_close(view);
	emad_trainer_close(trainer);
}
END_TEST

START_TEST(a_reader_is_told_that_its_version_was_taken_back)
{
	struct harness own;
	struct emad_client *other;
	struct emad_trainer *trainer;
	struct emad_view_tensor tensor;
	static uint16_t copy[WEIGHT_COUNT];
	struct emad_view *view;

	harness_open_with(&own, "[limits]\nslots = 2\nlease-min = 0s\n");
	OK(emad_client_open(own.url, TIMEOUT_MS, &other));
	OK(emad_trainer_open(other, "revoked", tensors, TENSOR_COUNT, &halves_options, &trainer));
	push_value(trainer, 1, 2, EMAD_STARTED);
	OK(emad_view_open(other, "revoked", NULL, 0, -1, &view));
	push_value(trainer, 2, 2, EMAD_APPLIED);
	OK(emad_view_check(view));
	push_value(trainer, 3, 2, EMAD_APPLIED);
	FAILS(EMAD_EREVOKED, emad_view_check(view));
	FAILS(EMAD_EREVOKED, emad_view_tensor(view, 0, &tensor));
	FAILS(EMAD_EREVOKED, emad_view_read(view, 0, EMAD_AS_F16, copy, sizeof(copy)));
	emad_view_close(view);
	OK(emad_view_open(other, "revoked", NULL, 3, -1, &view));
	view_holds(view, 2, 2);
	OK(emad_view_read(view, 1, EMAD_AS_F16, copy, sizeof(copy)));
	push_value(trainer, 4, 2, EMAD_APPLIED);
	push_value(trainer, 5, 2, EMAD_APPLIED);
	FAILS(EMAD_EREVOKED, emad_view_read(view, 1, EMAD_AS_F16, copy, sizeof(copy)));
	emad_view_close(view);
	emad_trainer_close(trainer);
	emad_client_close(other);
	harness_finish(&own);
}
END_TEST

int main(void)
{
	TCase *cases = tcase_create("reading");

	tcase_add_unchecked_fixture(cases, shared_open, shared_close);
	tcase_add_test(cases, a_view_lists_its_tensors_in_order_without_holes);
	tcase_add_test(cases, a_tensor_is_found_without_reading_what_the_header_says_of_others);
	tcase_add_test(cases, a_view_outlives_its_client_and_its_model);
	tcase_add_test(cases, a_view_that_cannot_be_had_is_refused_with_the_reason);
	tcase_add_test(cases, an_export_writes_the_image_as_it_is_or_leaves_the_path_alone);
	tcase_add_test(cases, an_export_in_another_dtype_has_a_header_of_its_own);
	tcase_add_test(cases, an_export_counts_what_is_too_large_for_its_dtype_and_names_the_first_tensor);
	tcase_add_test(cases, tensors_are_read_in_the_dtype_asked_for);
	tcase_add_test(cases, a_view_may_have_some_tensors_alone_and_another_dtype);
	tcase_add_test(cases, a_range_of_an_image_is_read_as_it_lies_in_it);
	tcase_add_test(cases, a_reader_is_told_that_its_version_was_taken_back);
	return run_suite_as(suite_of(cases), CK_NOFORK);
}

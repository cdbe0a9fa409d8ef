/*
 * Sums of files: what they say of themselves, files that are summed, and every allocation of a
 * whole synthesis failing in turn.
 */
#include "client/sums/blend.h"

#include "client/emad.h"
#include "client/files/output_file.h"
#include "client/sums/blend_metadata.h"
#include "tests/directory_remove.h"
#include "tests/run_suite.h"
#include "tests/unit/failing_heap.h"

#include <check.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static char directory[] = "/tmp/emad-blend-XXXXXX";

static void directory_make(void)
{
	strcpy(directory + strlen(directory) - 6, "XXXXXX");
	ck_assert_ptr_nonnull(mkdtemp(directory));
}

static void directory_close(void)
{
	directory_remove(directory);
}

/* A path in the directory, in static storage: sixteen at a time. */
static const char *path_of(const char *name)
{
	static char paths[16][256];
	static unsigned next;
	char *path = paths[next++ % 16];

	snprintf(path, sizeof(paths[0]), "%s/%s", directory, name);
	return path;
}

static void file_write(const char *path, const char *json, const void *data, size_t data_bytes)
{
	const uint64_t json_bytes = strlen(json);
	FILE *file = fopen(path, "wb");

	ck_assert_ptr_nonnull(file);
	fwrite(&json_bytes, sizeof(json_bytes), 1, file);
	fwrite(json, 1, json_bytes, file);
	fwrite(data, 1, data_bytes, file);
	ck_assert_int_eq(fclose(file), 0);
}

/* A snapshot with "w", three floats from value on, and "n", an I64 with the step. */
static void snapshot_write(const char *name, double std, uint64_t step, float value)
{
	char json[512];
	struct {
		int64_t n;
		float w[3];
	} data = {(int64_t)step, {value, value + 1, value + 2}};

	snprintf(json, sizeof(json),
	         "{\"n\":{\"dtype\":\"I64\",\"shape\":[],\"data_offsets\":[0,8]},"
	         "\"w\":{\"dtype\":\"F32\",\"shape\":[3],\"data_offsets\":[8,20]},"
	         "\"__metadata__\":{\"emad.model\":\"m\",\"emad.profile\":\"p\",\"emad.schedule\":\"power:std=%g\","
	         "\"emad.step\":\"%llu\",\"emad.updates\":\"7\",\"note\":\"\\\"\\u0001\\\\\\u00e9\"}}",
	         std, (unsigned long long)step);
	file_write(path_of(name), json, &data, 20);
}

/* Reads a file into memory; the caller frees both. */
static struct safetensors *file_read(const char *path, uint8_t **ret_bytes)
{
	struct safetensors *contents;
	struct reason reason = {""};
	struct stat facts;
	uint8_t *bytes;
	FILE *file = fopen(path, "rb");

	ck_assert_ptr_nonnull(file);
	ck_assert_int_eq(fstat(fileno(file), &facts), 0);
	bytes = malloc((size_t)facts.st_size);
	ck_assert_uint_eq(fread(bytes, 1, (size_t)facts.st_size, file), (size_t)facts.st_size);
	fclose(file);
	ck_assert_msg(safetensors_parse(bytes, (uint64_t)facts.st_size, (uint64_t)facts.st_size, &contents,
	                                &reason) == 0,
	              "%s", reason.text);
	*ret_bytes = bytes;
	return contents;
}

static unsigned directory_count(void)
{
	unsigned count = 0;
	char command[512];
	FILE *listing;

	snprintf(command, sizeof(command), "ls -A %s", directory);
	listing = popen(command, "r");
	ck_assert_ptr_nonnull(listing);
	while (fgets(command, sizeof(command), listing))
		count++;
	pclose(listing);
	return count;
}

/* ---- the metadata --------------------------------------------------------------------------------------------- */

START_TEST(metadata_are_the_given_ones_and_what_holds_for_the_sum)
{
	struct safetensors_metadata own[] = {
		{"emad.step", "1"}, {"emad.version", "2"}, {"emad.model", "m"}, {"emad.attributes", "{}"}, {"format", "pt"}, {"line", "a"}};
	const struct safetensors_metadata given[] = {{"emad.step", "9"}, {"line", "b"}};
	const char *const expected[][2] = {{"emad.model", "m"}, {"emad.attributes", "{}"}, {"format", "pt"}, {"emad.step", "9"}, {"line", "b"}};
	const struct safetensors contents = {.metadata = own, .metadata_count = 6};
	struct safetensors_metadata *metadata;
	uint32_t count;

	ck_assert_int_eq(blend_metadata_create(&contents, given, 2, &metadata, &count), 0);
	ck_assert_uint_eq(count, 5);
	for (uint32_t i = 0; i < count; i++) {
		ck_assert_str_eq(metadata[i].key, expected[i][0]);
		ck_assert_str_eq(metadata[i].value, expected[i][1]);
	}
	free(metadata);
}
END_TEST

/* ---- sums ----------------------------------------------------------------------------------------------------- */

START_TEST(adds_up_floats_and_takes_integers_from_the_newest)
{
	const struct blend_input inputs[] = {{path_of("a"), .25, NULL}, {path_of("b"), .75, NULL}, {path_of("c"), 0, NULL}};
	struct blend blend = {
		.inputs = inputs, .input_count = 3, .newest = 1, .twin = UINT32_MAX, .dtype = DTYPE_COUNT,
	};
	struct safetensors *contents;
	struct reason reason = {""};
	uint64_t file_bytes = 0;
	uint8_t *bytes;
	float w[3];
	int64_t n;

	snapshot_write("a", .05, 1, 1);
	snapshot_write("b", .05, 2, 5);
	snapshot_write("c", .05, 3, 1e30f);
	/* First with one file open at a time, then with all three. */
	for (blend.open_count = 1; blend.open_count < 4; blend.open_count += 2) {
		ck_assert_msg(blend_write(&blend, path_of("out"), &file_bytes, &reason) == 0, "%s", reason.text);
		contents = file_read(path_of("out"), &bytes);
		ck_assert_uint_eq(contents->file_bytes, file_bytes);
		memcpy(w, bytes + safetensors_find(contents, "w")->offset, sizeof(w));
		memcpy(&n, bytes + safetensors_find(contents, "n")->offset, sizeof(n));
		for (int i = 0; i < 3; i++)
			ck_assert_float_eq(w[i], (float)(4 + i));
		ck_assert_int_eq(n, 2);
		ck_assert_str_eq(safetensors_metadata_get(contents, "note"), "\"\x01\\\xc3\xa9");
		safetensors_destroy(contents);
		free(bytes);
	}
	ck_assert_uint_eq(directory_count(), 4);
}
END_TEST

/* Puts another file in the place of one, between the look at its header and the last chunk. */
static int exchange(void *context, uint64_t done_bytes, uint64_t total_bytes)
{
	(void)done_bytes;
	(void)total_bytes;
	/* Only the first call finds the other file. */
	ck_assert(rename(path_of("other"), context) == 0 || errno == ENOENT);
	return 0;
}

static int cut(void *context, uint64_t done_bytes, uint64_t total_bytes)
{
	(void)done_bytes;
	(void)total_bytes;
	ck_assert_int_eq(truncate(context, 100), 0);
	return 0;
}

START_TEST(a_file_that_changes_under_the_sum_is_refused)
{
	emad_progress *const changes[] = {exchange, cut, cut};
	const uint32_t open_counts[] = {1, 1, 2};
	const struct blend_input inputs[] = {{path_of("a"), .5, NULL}, {path_of("b"), .5, NULL}};
	const struct blend blend = {
		.inputs = inputs, .input_count = 2, .twin = UINT32_MAX, .dtype = DTYPE_COUNT,
		.open_count = open_counts[_i], .progress = changes[_i], .context = (void *)(uintptr_t)inputs[1].path,
	};
	struct reason reason = {""};

	snapshot_write("a", .05, 1, 1);
	snapshot_write("b", .05, 2, 5);
	snapshot_write("other", .05, 3, 5);
	/* The function for progress, which spoils a file here, is first called when all headers but no tensors are read. */
	ck_assert_int_eq(blend_write(&blend, path_of("out"), NULL, &reason), STATUS_ECORRUPT);
	ck_assert_msg(strstr(reason.text, _i < 2 ? "changed while it was read" : "truncated"), "%s", reason.text);
	ck_assert_int_eq(access(path_of("out"), F_OK), -1);
	ck_assert_uint_eq(directory_count(), _i == 0 ? 2 : 3);
}
END_TEST

START_TEST(a_target_that_is_abandoned_leaves_nothing)
{
	struct output_file target;

	ck_assert_int_eq(output_file_open(path_of("out"), &target, NULL), 0);
	ck_assert_int_eq(output_file_begin(&target, NULL), 0);
	ck_assert_int_eq(output_file_write(&target, "x", 1, NULL), 0);
	ck_assert_uint_eq(directory_count(), 1);
	output_file_abandon(&target);
	output_file_close(&target);
	ck_assert_uint_eq(directory_count(), 0);
	ck_assert_int_eq(output_file_open(path_of("absent/out"), &target, NULL), -ENOENT);
	ck_assert_int_eq(output_file_open(directory, &target, NULL), -EISDIR);
	ck_assert_int_eq(output_file_open("", &target, NULL), -EISDIR);
}
END_TEST

/* ---- allocations ---------------------------------------------------------------------------------------------- */

static int good_posthoc(void *context)
{
	const struct emad_posthoc_options options = {.std = .15, .open_files_max = 1};
	const char *const paths[] = {directory};
	struct emad_sum *sum;
	int r = emad_posthoc(paths, 1, context, &options, &sum);

	if (r == 0)
		emad_sum_free(sum);
	return r;
}

START_TEST(every_allocation_of_a_synthesis_may_fail)
{
	char output[64];

	snapshot_write("1.safetensors", .05, 1000, 1);
	snapshot_write("2.safetensors", .1, 1000, 2);
	snapshot_write("3.safetensors", .05, 2000, 3);
	snapshot_write("4.safetensors", .1, 2000, 4);
	snprintf(output, sizeof(output), "%s/out", directory);
	ck_assert_uint_gt(failing_heap_sweep(good_posthoc, output), 50);
	ck_assert_uint_eq(directory_count(), 5);
}
END_TEST

static int good_merge(void *context)
{
	const char *const paths[] = {path_of("2"), path_of("1")};
	struct emad_sum *sum;
	int r = emad_merge(paths, 2, context, NULL, &sum);

	if (r == 0)
		emad_sum_free(sum);
	return r;
}

START_TEST(every_allocation_of_a_merge_may_fail)
{
	char output[64];

	snapshot_write("1", .05, 1000, 1);
	snapshot_write("2", .1, 1000, 2);
	snprintf(output, sizeof(output), "%s/out", directory);
	ck_assert_uint_gt(failing_heap_sweep(good_merge, output), 30);
	ck_assert_uint_eq(directory_count(), 3);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("blend");

	tcase_add_checked_fixture(tcase, directory_make, directory_close);
	tcase_add_test(tcase, metadata_are_the_given_ones_and_what_holds_for_the_sum);
	tcase_add_test(tcase, adds_up_floats_and_takes_integers_from_the_newest);
	tcase_add_loop_test(tcase, a_file_that_changes_under_the_sum_is_refused, 0, 3);
	tcase_add_test(tcase, a_target_that_is_abandoned_leaves_nothing);
	tcase_add_test(tcase, every_allocation_of_a_synthesis_may_fail);
	tcase_add_test(tcase, every_allocation_of_a_merge_may_fail);
	return run_suite(suite_of(tcase));
}

/*
 * Tied weights are found under all names that the model has for them.
 */
#include "proto/format/safetensors.h"

#include "tests/run_suite.h"
#include "tests/unit/failing_heap.h"

#include <check.h>
#include <stdio.h>
#include <string.h>

/* A file with the tensors `wte` (4 bytes) and `h.bias` (2 bytes), and these attributes, in which ' stands for \". */
static int file_parse(const char *attributes, struct safetensors **ret_safetensors)
{
	char escaped[1024] = "", json[2048];
	uint8_t file[8 + sizeof(json)] = {0};
	size_t at = 0, bytes;

	for (; *attributes; attributes++)
		at += (size_t)snprintf(escaped + at, sizeof(escaped) - at, *attributes == '\'' ? "\\\"" : "%c", *attributes);
	bytes = (size_t)snprintf(json, sizeof(json),
	                         "{\"wte\":{\"dtype\":\"U8\",\"shape\":[2,2],\"data_offsets\":[0,4]},"
	                         "\"h.bias\":{\"dtype\":\"U8\",\"shape\":[2],\"data_offsets\":[4,6]},"
	                         "\"__metadata__\":{\"emad.attributes\":\"%s\"}}", escaped);
	file[0] = (uint8_t)bytes;
	file[1] = (uint8_t)(bytes >> 8);
	memcpy(file + 8, json, bytes);
	return safetensors_parse(file, 8 + bytes, 8 + bytes + 6, ret_safetensors, NULL);
}

START_TEST(a_tied_tensor_has_all_its_names)
{
	struct safetensors *safetensors;
	const struct safetensors_entry *known, *tied;

	ck_assert_int_eq(file_parse("{'nc':[1,{'emad.tied':2}],'emad.tied':{'head':'wte','a b':'wte'},'z':{}}", &safetensors), 0);
	ck_assert_uint_eq(safetensors->entry_count, 4);
	known = safetensors_find(safetensors, "wte");
	ck_assert_ptr_eq(known, &safetensors->entries[0]);
	tied = safetensors_find(safetensors, "head");
	ck_assert_ptr_eq(tied, &safetensors->entries[2]);
	ck_assert_uint_eq(tied->offset, known->offset);
	ck_assert_uint_eq(tied->bytes, 4);
	ck_assert_uint_eq(tied->dimension_count, 2);
	ck_assert_ptr_nonnull(safetensors_find(safetensors, "a b"));
	safetensors_destroy(safetensors);
}
END_TEST

START_TEST(a_tied_module_has_the_tensors_of_the_other)
{
	struct safetensors *safetensors;
	const struct safetensors_entry *known;

	ck_assert_int_eq(file_parse("{'emad.tied':{'g.':'h.','g.f.':'h.','h.':'none.','h.bias':'h.','wt':'w.'}}", &safetensors), 0);
	ck_assert_uint_eq(safetensors->entry_count, 4);
	known = safetensors_find(safetensors, "h.bias");
	ck_assert_uint_eq(safetensors_find(safetensors, "g.bias")->offset, known->offset);
	ck_assert_uint_eq(safetensors_find(safetensors, "g.f.bias")->offset, known->offset);
	safetensors_destroy(safetensors);
}
END_TEST

START_TEST(a_tensor_of_its_own_counts_more)
{
	struct safetensors *safetensors;

	ck_assert_int_eq(file_parse("{'emad.tied':{'h.bias':'wte','tail':'none','head':'h.bias'}}", &safetensors), 0);
	ck_assert_uint_eq(safetensors->entry_count, 3);
	ck_assert_uint_eq(safetensors_find(safetensors, "h.bias")->bytes, 2);
	ck_assert_uint_eq(safetensors_find(safetensors, "head")->bytes, 2);
	safetensors_destroy(safetensors);
}
END_TEST

START_TEST(other_attributes_tie_nothing)
{
	static const char *const attributes[] = {
		"", "[]", "{}", "{'emad.tied':null}", "{'emad.tied':{}}", "{'emad.tied':['wte']}", "{'emad.tied':{'head':1}}",
		"{'emad.tied':{'head'", "{'a':,'emad.tied':{'head':'wte'}}", "{'emad.tied':{'':'wte','__metadata__':'wte'}}",
	};

	for (size_t i = 0; i < sizeof(attributes) / sizeof(attributes[0]); i++) {
		struct safetensors *safetensors;

		ck_assert_int_eq(file_parse(attributes[i], &safetensors), 0);
		ck_assert_msg(safetensors->entry_count == 2, "%s", attributes[i]);
		safetensors_destroy(safetensors);
	}
}
END_TEST

static int tied_parse(void *attributes)
{
	struct safetensors *safetensors;
	int r = file_parse(attributes, &safetensors);

	if (r == 0)
		safetensors_destroy(safetensors);
	return r;
}

START_TEST(every_allocation_may_fail)
{
	char attributes[] = "{'emad.tied':{'head':'wte','tail':'h.bias'}}";

	ck_assert_uint_ge(failing_heap_sweep(tied_parse, attributes), 14);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("safetensors_tied");

	tcase_add_test(tcase, a_tied_tensor_has_all_its_names);
	tcase_add_test(tcase, a_tied_module_has_the_tensors_of_the_other);
	tcase_add_test(tcase, a_tensor_of_its_own_counts_more);
	tcase_add_test(tcase, other_attributes_tie_nothing);
	tcase_add_test(tcase, every_allocation_may_fail);
	return run_suite(suite_of(tcase));
}

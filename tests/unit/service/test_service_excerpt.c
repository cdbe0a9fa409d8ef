/*
 * What the daemon sends of an image's header to who names tensors: the same as the whole header says of them, whatever they are
 * called.
 */
#include "tests/unit/one_service.h"

#include "proto/format/safetensors.h"
#include "tests/run_suite.h"
#include "tests/unit/random_model.h"
#include "tests/unit/sweep.h"

#include <stdio.h>

enum { TENSOR_COUNT = 40, NAME_BYTES = 48, PEER = 50 };

static char names[TENSOR_COUNT][NAME_BYTES];

/* Serves a model whose names consist of what a search could stumble over. Its second profile lacks the first ten tensors. */
static void setup(void)
{
	static const char *const pieces[] = {"a", "b", ".", "dtype", "\":{", "},", ",\"", "\\", "{", "__metadata__", "\xc3\xa9"};
	struct tensor_row rows[TENSOR_COUNT];
	struct fake_trainer trainer;

	fake_host_init(&host);
	host.prompt = true;
	fake_host_start(&host);
	sweep_seed();
	for (int i = 0; i < TENSOR_COUNT; i++) {
		int used = snprintf(names[i], NAME_BYTES, "%s%d", i < 10 ? "x" : "y", i);

		for (uint64_t left = sweep_chance(4); left > 0; left--)
			used += snprintf(names[i] + used, NAME_BYTES - (size_t)used, "%s", pieces[sweep_chance(sizeof pieces / sizeof *pieces)]);
		rows[i] = (struct tensor_row){ names[i], i % 3 ? DTYPE_F32 : DTYPE_BF16, false, { (uint64_t)i, 2, UINT64_MAX } };
	}
	fake_trainer_init(&trainer, &host, "net", manifest_of_rows(rows, TENSOR_COUNT));
	trainer.profiles[0] = "ema=constant:decay=0.5";
	trainer.profiles[1] = "part=constant:decay=0.5;drop=x*";
	trainer.profile_count = 2;
	fake_trainer_join(&trainer);
	fake_host_expect(&host, fake_trainer_push(&trainer, 7, 0, true), 0);
}

/* Asks for the newest version, or for that of a step. */
static const struct fake_reply *ask(const char *profile, uint64_t step, const void *body, size_t body_bytes)
{
	struct request request = { .operation = OP_VIEW };

	request_set(&request, model, text_of("net"));
	request_set(&request, profile, text_of(profile));
	if (step > 0)
		request_set(&request, step, step);
	return fake_host_expect(&host, fake_host_ask(&host, PEER, &request, body, body_bytes), 0);
}

static void assert_same(const struct safetensors *excerpt, const struct safetensors *whole, const char *name)
{
	const struct safetensors_entry *here = safetensors_find(excerpt, name), *there = safetensors_find(whole, name);

	ck_assert(here && there && here->dtype == there->dtype && here->dimension_count == there->dimension_count);
	ck_assert_mem_eq(here->extents, there->extents, sizeof here->extents);
	ck_assert(here->offset == there->offset && here->bytes == there->bytes);
}

START_TEST(an_excerpt_says_what_the_whole_header_says)
{
	for (int round = 0; round < 200; round++) {
		const bool is_part = round % 2;
		struct safetensors *excerpt, *whole;
		const struct fake_reply *reply;
		char body[TENSOR_COUNT * NAME_BYTES + 1];
		const char *wanted[TENSOR_COUNT];
		uint32_t count = 0;
		char *at = body;

		for (int i = is_part ? 10 : 0; i < TENSOR_COUNT; i++) {
			if (sweep_chance(4) > 0)
				continue;
			wanted[count++] = names[i];
			at = stpcpy(at, names[i]) + 1;
		}
		*at++ = '\0';
		reply = ask(is_part ? "part" : "ema", 0, body, (size_t)(at - body));
		ck_assert_int_eq(safetensors_parse_excerpt((const uint8_t *)reply->body, reply->body_bytes, reply->reply.region_bytes, &excerpt,
		                                           NULL), 0);
		ck_assert_int_eq(safetensors_parse(fake_host_map(&host, reply->fd) + reply->reply.region_offset, reply->reply.region_bytes,
		                                   reply->reply.region_bytes, &whole, NULL), 0);
		ck_assert_uint_eq(excerpt->entry_count, count);
		for (uint32_t i = 0; i < count; i++)
			assert_same(excerpt, whole, wanted[i]);
		ck_assert_uint_eq(excerpt->metadata_count, whole->metadata_count);
		ck_assert_str_eq(safetensors_metadata_get(excerpt, "emad.step"), "7");
		safetensors_destroy(excerpt);
		safetensors_destroy(whole);
	}
}
END_TEST

START_TEST(who_names_what_is_not_there_reads_the_whole_header)
{
	static const char *const others[] = {"none", "y*", "__metadata__", "dtype", "\""};
	static char many[EXCERPT_BYTES_MAX + 1];
	size_t used = 0;

	for (size_t i = 0; i < sizeof others / sizeof *others; i++)
		ck_assert_uint_eq(ask("ema", 0, others[i], strlen(others[i]) + 1)->body_bytes, 0);
	ck_assert_uint_gt(ask("ema", 0, names[0], strlen(names[0]) + 1)->body_bytes, 0);
	ck_assert_uint_eq(ask("part", 0, names[0], strlen(names[0]) + 1)->body_bytes, 0);
	/* A list that does not end, one whose answer would be too long, and one that is too long itself. */
	ck_assert_uint_eq(ask("ema", 0, names[0], strlen(names[0]))->body_bytes, 0);
	while (used + NAME_BYTES < EXCERPT_BYTES_MAX)
		used += strlen(strcpy(many + used, names[TENSOR_COUNT - 1])) + 1;
	ck_assert_uint_eq(ask("ema", 0, many, used)->body_bytes, 0);
	ck_assert_uint_eq(ask("ema", 0, many, sizeof many)->body_bytes, 0);
	/* Who names none reads no header. */
	ck_assert_uint_eq(ask("ema", 0, NULL, 0)->body_bytes, 0);
}
END_TEST

START_TEST(a_reader_that_asks_again_has_one_view)
{
	for (int i = 0; i < 10; i++)
		ck_assert_uint_eq(ask("ema", 7, names[i], strlen(names[i]) + 1)->reply.version, 1);
	ck_assert_uint_eq(counters()->views_opened, 1);
	ck_assert_uint_eq(net()->versions.lease_count, 1);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("service_excerpt");

	tcase_add_checked_fixture(tcase, setup, host_end);
	tcase_add_test(tcase, an_excerpt_says_what_the_whole_header_says);
	tcase_add_test(tcase, who_names_what_is_not_there_reads_the_whole_header);
	tcase_add_test(tcase, a_reader_that_asks_again_has_one_view);
	return run_suite(suite_of(tcase));
}

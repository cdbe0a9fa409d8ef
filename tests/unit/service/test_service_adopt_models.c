/*
 * What the next daemon finds of several models in memory: successors, removed ones, and what it does where it has no room for all.
 */
#include "tests/unit/failing_heap.h"
#include "tests/unit/one_adopted.h"

#include <check.h>
#include <errno.h>
#include <jansson.h>
#include <stdlib.h>

#include "tests/run_suite.h"

/* ---- other tensors ----------------------------------------------------------------------------------------------- */

/* A trainer with one tensor more. */
static struct fake_trainer *adapter_make(const char *extra)
{
	const struct tensor_row rows[] = {
		{ "w", DTYPE_F32, false, SHAPE(FAKE_ELEMENTS / 2, 2) },
		{ extra, DTYPE_F32, false, SHAPE(2) },
	};
	struct fake_trainer *trainer = &trainers[trainer_count++];

	ck_assert_uint_le(trainer_count, TRAINERS);
	fake_trainer_init(trainer, &host, "net", manifest_of_rows(rows, 2));
	trainer->profiles[0] = "ema=constant:decay=0.5";
	trainer->resume = "adapt";
	return trainer;
}

START_TEST(a_successor_without_memory_leaves_the_model_as_it_was)
{
	struct fake_trainer *trainer = trainer_joined(), *next = adapter_make("x");

	push(trainer, 10, 16, "started");
	host.prompt = false;
	(void)fake_trainer_register(next);
	die_while_changing();
	push(trainer, 11, 8, "applied");
	holds("ema", 12);
	next->sequence--;
	fake_trainer_join(next);
	push(next, 12, 4, "applied");
	holds("ema", 8);
	die();
	holds("ema", 8);
	ck_assert_uint_eq(newest()->version, 3);
}
END_TEST

START_TEST(a_successor_that_has_not_inherited_is_given_back)
{
	struct fake_trainer *trainer = trainer_joined(), *next = adapter_make("x");
	uint64_t segments;

	push(trainer, 10, 16, "started");
	segments = host.segment_count;
	host.prompt = false;
	accepted(trainer, 11, 0, 8);
	(void)fake_trainer_register(next);
	fake_host_make(&host);
	ck_assert_uint_gt(host.segment_count, segments);
	ck_assert_ptr_nonnull(net()->successor);
	die_while_changing();
	ck_assert_uint_eq(host.segment_count, segments);
	/* The next daemon averages what the predecessor had accepted. The successor registers again. */
	holds("ema", 12);
	ck_assert_str_eq(newest()->version == 2 ? "applied" : "", "applied");
	next->sequence--;
	fake_trainer_join(next);
	push(next, 12, 4, "applied");
	holds("ema", 8);
}
END_TEST

START_TEST(a_successor_goes_on_from_what_it_has_inherited)
{
	struct fake_trainer *trainer = trainer_joined(), *next = adapter_make("x"), *last = adapter_make("y");
	uint64_t id;

	trainer->attributes = "{\"nc\":80}";
	fake_trainer_join(trainer);
	push(trainer, 10, 16, "started");
	fake_trainer_join(next);
	id = net()->id;
	die();
	ck_assert_uint_eq(net()->id, id);
	ck_assert_str_eq(net()->facts.attributes, "{\"nc\":80}");
	ck_assert_ptr_nonnull(net()->old_average.geometry);
	holds("ema", 16);
	fake_host_expect(&host, fake_trainer_push(trainer, 11, 0, false), STATUS_EFENCED);
	/* The successor gets a successor of its own, which still reads the average of the first model. */
	fake_trainer_join(last);
	ck_assert_uint_ne(net()->id, id);
	die();
	holds("ema", 16);
	push(last, 11, 8, "applied");
	holds("ema", 12);
	ck_assert_uint_eq(newest()->version, 2);
	die();
	holds("ema", 12);
	ck_assert_int_ge(manifest_find(net()->manifest, "y"), 0);
}
END_TEST

START_TEST(two_heads_of_one_name_are_the_successor)
{
	struct fake_trainer *trainer = trainer_joined(), *next = adapter_make("x");
	struct head_header *predecessor = net()->segments.head;
	uint64_t id;

	push(trainer, 10, 16, "started");
	/* The predecessor's memory stays, as if the daemon had died before it was given back. */
	host.crashing = true;
	fake_trainer_join(next);
	host.crashing = false;
	id = net()->id;
	ck_assert_uint_eq(predecessor->gone, HEAD_GONE);
	predecessor->gone = 0;
	die_while_changing();
	ck_assert_uint_eq(net()->id, id);
	holds("ema", 16);
	ck_assert_uint_eq(host.segment_count, 1 + 4 + 1 + 1);
}
END_TEST

/* ---- models ------------------------------------------------------------------------------------------------------ */

START_TEST(a_model_that_starts_anew_does_not_find_the_old_one)
{
	struct fake_trainer *trainer = trainer_joined(), *next = trainer_make(0, 1);

	push(trainer, 10, 16, "started");
	next->resume = "never";
	host.prompt = false;
	(void)fake_trainer_register(next);
	die_while_changing();
	ck_assert_ptr_null(net());
	ck_assert_uint_eq(host.segment_count, 0);
	next->sequence--;
	fake_trainer_join(next);
	push(next, 3, 1, "started");
	die();
	holds("ema", 1);
	ck_assert_uint_eq(newest()->version, 1);
}
END_TEST

START_TEST(a_removed_model_does_not_come_back)
{
	struct fake_trainer *trainer = trainer_joined();

	push(trainer, 10, 16, "started");
	host.prompt = false;
	accepted(trainer, 11, 0, 8);
	/* The model is removed while an update runs, so that its memory is still there. */
	fake_host_expect(&host, fake_query(&host, OP_REMOVE, "net"), 0);
	ck_assert_uint_gt(host.segment_count, 0);
	die_while_changing();
	ck_assert_ptr_null(net());
	ck_assert_uint_eq(host.segment_count, 0);
}
END_TEST

START_TEST(every_model_comes_back)
{
	struct fake_trainer *one = trainer_joined(), *two = trainer_make(0, 1);
	uint64_t id;

	two->model = "other";
	two->profiles[0] = "slow=constant:decay=0.75";
	fake_trainer_join(two);
	push(one, 10, 16, "started");
	push(two, 20, 8, "started");
	id = model_of("other")->id;
	die();
	ck_assert_uint_eq(counters()->models_adopted, 2);
	ck_assert_uint_eq(model_of("other")->id, id);
	push(one, 11, 0, "applied");
	push(two, 21, 0, "applied");
	holds("ema", 8);
	ck_assert_float_eq(fake_average(&host, "other", "slow"), 6);
	/* New models get higher ids and epochs than those from before. */
	two = trainer_make(0, 1);
	two->model = "third";
	fake_trainer_join(two);
	ck_assert_uint_gt(model_of("third")->id, id);
	ck_assert_uint_gt(two->epoch, trainers[1].epoch);
}
END_TEST

/* What is shown of a model, but for what belongs to the daemon that shows it. */
static char *shown(void)
{
	static const char *const passing[] = { "pid", "attached", "present", "remote", "heard_us", "pause_us", "leases", "refusal",
					       "outcome" };
	json_t *root = json_loads(fake_host_expect(&host, fake_query(&host, OP_SHOW, "net"), 0)->body, 0, NULL);
	char *text;
	size_t i;
	json_t *rank;

	ck_assert_ptr_nonnull(root);
	json_array_foreach(json_object_get(root, "ranks"), i, rank)
		for (size_t p = 0; p < sizeof passing / sizeof passing[0]; p++)
			json_object_del(rank, passing[p]);
	json_object_del(root, "ranks_attached");
	text = json_dumps(root, JSON_SORT_KEYS | JSON_INDENT(1));
	json_decref(root);
	return text;
}

START_TEST(a_restart_tells_the_default_guard_from_a_refuse_that_was_asked_for)
{
	struct fake_trainer *trainer = trainer_make(0, 1);

	trainer->guards = _i ? "nonfinite=refuse" : "loss_max=9";
	fake_trainer_join(trainer);
	push(trainer, 10, 16, "started");
	die();
	ck_assert_int_eq(net()->facts.guards.nonfinite, _i ? NONFINITE_REFUSE : NONFINITE_SKIP_BUFFER);
}
END_TEST

START_TEST(everything_that_is_shown_of_a_model_is_shown_again)
{
	struct fake_trainer *trainer = trainer_make(0, 1);
	char *before, *after;

	trainer->attributes = "{\"names\": [\"a\", \"b\"]}";
	trainer->guards = "nonfinite=skip-tensor,norm_jump=0.5,loss_max=12.5";
	trainer->policy = "coalesce";
	trainer->stride = 5;
	fake_trainer_join(trainer);
	push(trainer, 10, 16, "started");
	push(trainer, 15, 16, "applied");
	fake_host_expect(&host, fake_profiles_set(&host, "net", (const char *const[]){ "ema=constant:decay=0.25", NULL }, 0), 0);
	push(trainer, 20, 16, "applied");
	before = shown();
	die();
	after = shown();
	ck_assert_str_eq(before, after);
	free(before);
	free(after);
	ck_assert_uint_eq(net()->facts.stride, 5);
	ck_assert(net()->facts.coalesces);
	/* The snapshot is compared with norms from before the daemon's death. */
	push(trainer, 25, 160, "norm-jump");
	push(trainer, 30, 17, "applied");
	/* The norms also outlive new slots for other profiles. */
	fake_host_expect(&host, fake_profiles_set(&host, "net", (const char *const[]){ "b=constant", NULL }, 0), 0);
	die();
	push(trainer, 35, 160, "norm-jump");
	push(trainer, 40, 17, "applied");
}
END_TEST

static struct fake_trainer *keeper_joined(void)
{
	struct fake_trainer *trainer;

	host.state_dir = "/state";
	host.holds_files = true;
	ck_assert_int_eq(fake_host_crash(&host), 0);
	trainer = trainer_make(0, 1);
	trainer->profiles[0] = "ema=constant:decay=0.5,snapshot=4";
	fake_trainer_join(trainer);
	push(trainer, 3, 16, "started");
	push(trainer, 4, 0, "applied");
	ck_assert_uint_eq(host.file_count, 1);
	fake_host_write(&host);
	ck_assert_uint_eq(host.file_count, 0);
	return trainer;
}

START_TEST(an_average_that_was_not_written_yet_is_written_now)
{
	struct fake_trainer *trainer = keeper_joined();

	die();
	/* The file of step 4 is on disk already. */
	ck_assert_uint_eq(host.file_count, 0);
	ck_assert_uint_eq(on_disk_snapshots(net(), "ema")->step, 4);
	push(trainer, 7, 0, "applied");
	push(trainer, 8, 0, "applied");
	ck_assert_uint_eq(host.file_count, 1);
	die();
	ck_assert_uint_eq(host.file_count, 1);
	ck_assert_uint_eq(host.files[0]->snapshots.step, 8);
	ck_assert(!host.files[0]->snapshots.items[0].is_first);
	fake_host_write(&host);
	ck_assert_uint_eq(on_disk_snapshots(net(), "ema")->step, 8);
	die();
	ck_assert_uint_eq(host.file_count, 0);
}
END_TEST

START_TEST(a_daemon_that_can_keep_nothing_says_so_and_goes_on)
{
	struct fake_trainer *trainer = keeper_joined();

	host.state_dir = NULL;
	ck_assert_int_eq(fake_host_crash(&host), 0);
	ck_assert_uint_gt(host.complaint_count, 0);
	push(trainer, 8, 0, "applied");
	ck_assert_uint_eq(host.file_count, 0);
	ck_assert_uint_eq(counters()->snapshots_skipped, 1);
	/* With a state directory files are written again. */
	host.state_dir = "/state";
	ck_assert_int_eq(fake_host_crash(&host), 0);
	ck_assert_uint_eq(host.file_count, 1);
}
END_TEST

/* ---- without memory ---------------------------------------------------------------------------------------------- */

/* Two models; one with two profiles of which one is new, a version of before, views, and snapshots that wait. */
static void rich_make(void)
{
	struct fake_trainer *one = trainer_make(0, 1), *two = trainer_make(0, 1);
	const struct fake_push waiting = { .step = 12, .stage = 1, .metadata = "{\"epoch\": 3}" };

	one->attributes = "{\"nc\":80}";
	fake_trainer_join(one);
	two->model = "other";
	fake_trainer_join(two);
	push(one, 10, 16, "started");
	push(two, 20, 8, "started");
	fake_host_expect(&host, fake_view(&host, 60, "other", NULL, 0, 0), 0);
	fake_host_expect(&host, fake_profiles_set(&host, "net", (const char *const[]){ "b=constant:decay=0.25", NULL }, 0), 0);
	fake_host_expect(&host, fake_view(&host, 61, "net", NULL, 0, 0), 0);
	host.prompt = false;
	accepted(one, 11, 0, 8);
	fake_trainer_fill(one, 1, 4);
	fake_host_expect(&host, fake_trainer_push_with(one, &waiting), 0);
}

START_TEST(without_memory_everything_is_left_for_the_next_one)
{
	for (int for_ever = 0; for_ever < 2; for_ever++) {
		uint64_t bytes, leased, nth = 1, count = 0;
		bool failed;
		int error;

		trainer_count = 0;
		rich_make();
		bytes = host.segment_bytes;
		leased = net()->segments.head->leased;
		do {
			failing_heap_arm(nth++, for_ever);
			error = fake_host_crash(&host);
			failed = failing_heap_disarm();
			count += failed;
			ck_assert_msg(failed || error == 0, "%d", error);
			ck_assert_msg(error == 0 || error == -ENOMEM, "%d, allocation %lu", error, (unsigned long)nth - 1);
			ck_assert_msg(host.segment_bytes == bytes, "allocation %lu: %s", (unsigned long)nth - 1, host.event);
			if (!error) {
				ck_assert_uint_eq(counters()->models_abandoned, 0);
				ck_assert_uint_eq(net()->segments.head->leased, leased);
			}
		} while (failed);
		ck_assert_uint_gt(count, 100);
		fake_host_settle(&host);
		holds("ema", 8);
		holds("b", 5);
		ck_assert_str_eq(net()->facts.metadata, "{\"epoch\":3}");
		ck_assert_str_eq(net()->facts.attributes, "{\"nc\":80}");
		ck_assert_float_eq(fake_average(&host, "other", "ema"), 8);
		if (for_ever)
			break;
		host.prompt = true;
		host_end();
		setup();
	}
}
END_TEST

START_TEST(less_memory_than_there_is_in_use_is_said)
{
	struct fake_trainer *trainer = trainer_joined();

	push(trainer, 10, 16, "started");
	host.settings.memory_bytes_max = 4096;
	ck_assert_int_eq(fake_host_crash(&host), 0);
	says(host.event, "memory-max is 4096 bytes now, and the models use");
	push(trainer, 11, 0, "applied");
	holds("ema", 8);
}
END_TEST

START_TEST(less_segments_than_there_are_are_said)
{
	struct fake_trainer *trainer = trainer_joined();

	push(trainer, 10, 16, "started");
	host.settings.segment_count_max = 4;
	ck_assert_int_eq(fake_host_crash(&host), 0);
	says(host.event, "segments-max is 4 now, and the models take");
	push(trainer, 11, 0, "applied");
	holds("ema", 8);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("adopt_models");

	tcase_add_checked_fixture(tcase, setup, host_end);
	tcase_add_test(tcase, a_successor_without_memory_leaves_the_model_as_it_was);
	tcase_add_test(tcase, a_successor_that_has_not_inherited_is_given_back);
	tcase_add_test(tcase, a_successor_goes_on_from_what_it_has_inherited);
	tcase_add_test(tcase, two_heads_of_one_name_are_the_successor);
	tcase_add_test(tcase, a_model_that_starts_anew_does_not_find_the_old_one);
	tcase_add_test(tcase, a_removed_model_does_not_come_back);
	tcase_add_test(tcase, every_model_comes_back);
	tcase_add_loop_test(tcase, a_restart_tells_the_default_guard_from_a_refuse_that_was_asked_for, 0, 2);
	tcase_add_test(tcase, everything_that_is_shown_of_a_model_is_shown_again);
	tcase_add_test(tcase, an_average_that_was_not_written_yet_is_written_now);
	tcase_add_test(tcase, a_daemon_that_can_keep_nothing_says_so_and_goes_on);
	tcase_add_test(tcase, without_memory_everything_is_left_for_the_next_one);
	tcase_add_test(tcase, less_memory_than_there_is_in_use_is_said);
	tcase_add_test(tcase, less_segments_than_there_are_are_said);
	return run_suite(suite_of(tcase));
}

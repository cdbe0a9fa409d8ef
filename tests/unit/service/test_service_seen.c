/*
 * Weights with which a training begins are known again, or they are not: over steps that change nothing, several ranks, restarts
 * and other layouts. What gives way for them is whole on disk first.
 */
#include "tests/unit/one_ranks.h"

#include <check.h>
#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/update/seen.h"
#include "proto/tensor/weights_sum.h"
#include "tests/run_suite.h"
#include "tests/unit/disk_generations.h"
#include "tests/unit/disk_model.h"

static const char CHECKPOINTS[] = "/state/checkpoints";

static struct disk *disk;

static void setup(void)
{
	disk = disk_create();
	disk_use(disk);
	fake_host_init(&host);
	host.settings.slot_count = 4;
	host.state_dir = "/state";
	host.file_do = disk_job_run;
	fake_host_start(&host);
}

static void teardown(void)
{
	ranks_finish();
	fake_host_finish(&host);
	disk_destroy(disk);
}

static void push(uint64_t step, float value)
{
	for (uint32_t r = 0; r < world; r++) {
		fake_trainer_fill(&trainers[r], 0, value);
		(void)fake_host_expect(&host, fake_trainer_push(&trainers[r], step, 0, r + 1 == world), 0);
	}
}

static void join(const char *resume, const uint64_t *start_step, const char *rewind)
{
	for (uint32_t r = 0; r < world; r++) {
		trainers[r].resume = resume;
		trainers[r].start_step = start_step;
		trainers[r].rewind = rewind;
		fake_trainer_join(&trainers[r]);
	}
}

/* Trains from step 0 to the last step; all weights of a step have its number as their value. */
static void trained(uint32_t count, uint64_t last_step)
{
	ranks_make(count, "ema=constant:decay=0.5");
	join(NULL, NULL, NULL);
	for (uint64_t step = 0; step <= last_step; step++)
		push(step, (float)step);
}

static struct request request_of(uint32_t rank, enum operation operation)
{
	struct request request = { .operation = operation };

	request_set(&request, model, text_of("net"));
	request_set(&request, rank, rank);
	request_set(&request, epoch, trainers[rank].epoch);
	request_set(&request, client, trainers[rank].client);
	request_set(&request, timeout_ms, 1000);
	return request;
}

static uint64_t ask(uint32_t rank, float value)
{
	const struct fake_trainer *trainer = &trainers[rank];
	struct request request = request_of(rank, OP_RECOGNIZE);
	struct manifest *manifest = fake_manifest(rank, world);
	float values[FAKE_ELEMENTS];

	for (uint32_t i = 0; i < FAKE_ELEMENTS; i++)
		values[i] = value;
	request_set(&request, weights, weights_sum(manifest, (const uint8_t *)values));
	manifest_destroy(manifest);
	return fake_host_ask(&host, trainer->peer + 1000, &request, NULL, 0);
}

/* The service answers with this result and step. */
static void recognized_check(uint64_t number, const char *result, uint64_t step)
{
	const struct reply *reply = &fake_host_expect(&host, number, 0)->reply;

	ck_assert_msg(text_equal(reply->recognized, result), "%.*s, not %s", (int)reply->recognized.count, reply->recognized.bytes, result);
	ck_assert_uint_eq(reply->step, step);
}

static void recognized(float value, const char *result, uint64_t step)
{
	uint64_t numbers[3];

	for (uint32_t r = 0; r < world; r++)
		numbers[r] = ask(r, value);
	for (uint32_t r = 0; r < world; r++)
		recognized_check(numbers[r], result, step);
}

static void all_recognized(void)
{
	recognized(5, "newest", 5);
	recognized(3, "earlier", 3);
	recognized(0, "first", 0);
	recognized(7, "no", 0);
}

/* ---- known again ------------------------------------------------------------------------------------------------- */

START_TEST(weights_are_the_newest_snapshot_or_an_earlier_or_the_first_or_none)
{
	trained((uint32_t)_i, 5);
	all_recognized();
	ranks_make(1, "ema=constant:decay=0.5");
	trainers[0].resume = "adapt";
	join("adapt", NULL, NULL);
	/* The snapshots are recognized with another number of ranks too. */
	all_recognized();
}
END_TEST

START_TEST(of_equal_snapshots_the_newest_counts_but_for_the_first)
{
	trained(1, 0);
	push(1, 0); /* the learning rate was 0 */
	push(2, 2);
	push(3, 2);
	push(4, 4);
	recognized(0, "first", 1);
	recognized(2, "earlier", 3);
	push(5, 4);
	recognized(4, "newest", 5);
}
END_TEST

START_TEST(snapshots_pushed_while_the_average_stands_still_are_recognized)
{
	trained((uint32_t)_i, 5);
	join(NULL, (const uint64_t[]){ 2 }, NULL);
	push(3, 30);
	push(4, 40);
	recognized(30, "earlier", 3);
	recognized(40, "newest", 4);
	recognized(5, "newest", 5);
}
END_TEST

START_TEST(the_first_snapshot_after_an_earlier_emad_s_is_not_the_first_of_all)
{
	trained(1, 3);
	memset(net()->segments.seen, 0, sizeof *net()->segments.seen);
	push(4, 4);
	push(5, 5);
	recognized(4, "earlier", 4);
}
END_TEST

START_TEST(an_imported_average_recognizes_no_snapshot)
{
	trained(1, 0);
	atomic_store(&net()->segments.seen->count, 0);
	recognized(0, "nothing", 0);
	net()->segments.seen = NULL;
	recognized(0, "nothing", 0);
}
END_TEST

START_TEST(a_rank_waits_for_the_others_and_all_hear_the_same)
{
	uint64_t first;

	trained(2, 5);
	first = ask(0, 5);
	ck_assert_ptr_null(fake_host_answer(&host, first));
	recognized_check(ask(1, 5), "newest", 5);
	recognized_check(first, "newest", 5);
	push(6, 6);
	recognized_check(ask(1, 5), "newest", 5); /* asked again because the answer was lost */
	first = ask(0, 3);
	ck_assert_ptr_null(fake_host_answer(&host, first));
	fake_host_wait(&host, 2000);
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, first, STATUS_ETIMEOUT)->error, "rank 1 of 'net' has not reported"));
}
END_TEST

/* ---- restarts ---------------------------------------------------------------------------------------------------- */

START_TEST(the_next_daemon_knows_the_snapshots_from_its_memory)
{
	trained(1, 5);
	ck_assert_int_eq(fake_host_crash(&host), 0);
	join(NULL, NULL, NULL);
	all_recognized();
}
END_TEST

START_TEST(the_next_daemon_knows_the_snapshots_from_a_checkpoint)
{
	trained(1, 5);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "net"), 0);
	fake_host_restart(&host);
	ck_assert_int_eq(service_recover_checkpoints(host.service, &host.now), 0);
	fake_host_settle(&host);
	join(NULL, NULL, NULL);
	all_recognized();
}
END_TEST

/* The snapshots of steps 1 to `count`, each with its step as its sum. The record then ends at `end`. */
static const struct {
	uint64_t count, end, weights;
	enum seen_result result;
} ends[] = {
	{30, 10, 9, SEEN_EARLIER},
	{30, 10, 10, SEEN_NEWEST},
	{30, 10, 11, SEEN_NOT},
	{30, 10, 30, SEEN_NOT},
	{30, 50, 30, SEEN_EARLIER}, /* a state of a later step was restored */
	{SEEN_COUNT + 20, SEEN_COUNT - 5, SEEN_COUNT - 5, SEEN_NEWEST},
	{SEEN_COUNT + 20, SEEN_COUNT - 5, SEEN_COUNT + 3, SEEN_NOT},
	{SEEN_COUNT + 20, 10, 30, SEEN_NOT}, /* none is left, and the run still does not take any weights for its own */
};

START_TEST(the_weights_of_abandoned_steps_are_forgotten)
{
	struct seen_record *record = calloc(2, sizeof *record);
	uint64_t step;
	char *text;

	for (uint64_t i = 1; i <= ends[_i].count; i++)
		record->entries[record->count++ % SEEN_COUNT] = i << 32 | i;
	seen_end_at(record, ends[_i].end);
	text = seen_format(record);
	ck_assert(seen_parse(text, record + 1));
	for (int i = 0; i < 2; i++)
		ck_assert_int_eq(seen_find(record + i, ends[_i].end, ends[_i].weights, &step), ends[_i].result);
	free(text);
	free(record);
}
END_TEST

START_TEST(sums_of_snapshots_written_as_text_come_back_as_they_were)
{
	struct seen_record *record = calloc(1, sizeof *record), *back = malloc(sizeof *back);
	char *text;

	record->first = UINT64_C(0x1234567800000007);
	for (uint64_t i = 0; i < SEEN_COUNT + 100; i++)
		record->entries[record->count++ % SEEN_COUNT] = (i + 1) << 32 | (uint32_t)(i + 7 + i / 1000 * 5);
	text = seen_format(record);
	ck_assert(seen_parse(text, back));
	ck_assert_uint_eq(back->first, record->first);
	ck_assert_uint_eq(back->count, SEEN_COUNT);
	for (uint64_t i = 0; i < SEEN_COUNT; i++)
		ck_assert_uint_eq(back->entries[i], record->entries[(i + 100) % SEEN_COUNT]);
	text[strlen(text) - 1] = '\0';
	ck_assert(!seen_parse(text, back));
	free(text);
	ck_assert(seen_parse("", back));
	ck_assert(!seen_parse("@", back));
	ck_assert(!seen_parse("@12345678", back));
	ck_assert(!seen_parse("@1:0000000g", back));
	ck_assert(seen_parse("@0:00000000@1:00000001", back));
	ck_assert_uint_eq(back->first, 0);
	ck_assert(!seen_parse("@0:00000000@1:00000000", back));
	free(record);
	free(back);
}
END_TEST

/* ---- aside ------------------------------------------------------------------------------------------------------- */

START_TEST(an_average_is_whole_on_disk_before_it_gives_way_to_a_new_training)
{
	trained(1, 5);
	ck_assert(!disk_has(disk, CHECKPOINTS, "net"));
	join("anew", NULL, NULL);
	ck_assert(disk_has(disk, "/state/checkpoints/net", "00000000000000000005-"));
	push(0, 100);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 100);
	recognized(100, "newest", 0);
	recognized(5, "no", 0);
	(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "net"), 0);
	ck_assert(disk_has(disk, CHECKPOINTS, "net%%old-"));
}
END_TEST

/* What the weights that the ranks have asked about are to the average that was set aside. */
static void recognized_aside(const char *result, uint64_t step)
{
	const struct request request = request_of(world - 1, OP_RECOGNIZE_ASIDE);

	recognized_check(fake_host_ask(&host, trainers[world - 1].peer + 1000, &request, NULL, 0), result, step);
}

START_TEST(an_average_that_has_given_way_still_knows_its_snapshots)
{
	trained((uint32_t)_i, 5);
	recognized(7, "no", 0);
	recognized_aside("nothing", 0);
	/* Neither of the next two averages has an update, so that the first one stays. */
	for (int round = 0; round < 4; round++) {
		if (round % 2 == 0) {
			join("anew", NULL, NULL);
			push(0, 100);
			recognized_aside("nothing", 0);
		} else {
			(void)fake_host_expect(&host, fake_query(&host, OP_CHECKPOINT, "net"), 0);
		}
		recognized(5, "no", 0);
		recognized_aside("newest", 5);
		recognized(3, "no", 0);
		recognized_aside("earlier", 3);
		recognized(7, "no", 0);
		recognized_aside("no", 0);
	}
}
END_TEST

START_TEST(an_average_that_goes_back_leaves_the_later_one_on_disk)
{
	const uint64_t start_step = 4;
	uint64_t before;

	trained(1, 5);
	before = net()->facts.average_id;
	join(NULL, &start_step, "aside");
	ck_assert_uint_eq(versions_newest(&net()->versions)->step, 3);
	ck_assert_uint_ne(net()->facts.average_id, before);
	ck_assert(disk_has(disk, CHECKPOINTS, "net%%old-"));
	ck_assert(disk_has(disk, "/state/checkpoints/net", "00000000000000000003-"));
	recognized(3, "newest", 3);
	push(4, 4);
	ck_assert_uint_eq(versions_newest(&net()->versions)->step, 4);
}
END_TEST

START_TEST(an_average_that_cannot_be_written_is_not_replaced)
{
	trained(1, 5);
	host.file_status = -ENOSPC;
	trainers[0].resume = "anew";
	fake_host_expect(&host, fake_trainer_register(&trainers[0]), -ENOSPC);
	ck_assert_uint_eq(newest()->step, 5);
	host.file_status = 0;
	join("anew", NULL, NULL);
	ck_assert(disk_has(disk, "/state/checkpoints", "net"));
	push(0, 100);
	ck_assert_float_eq(fake_average(&host, "net", NULL), 100);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("service_seen");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_loop_test(tcase, weights_are_the_newest_snapshot_or_an_earlier_or_the_first_or_none, 1, 4);
	tcase_add_test(tcase, of_equal_snapshots_the_newest_counts_but_for_the_first);
	tcase_add_loop_test(tcase, snapshots_pushed_while_the_average_stands_still_are_recognized, 1, 3);
	tcase_add_test(tcase, the_first_snapshot_after_an_earlier_emad_s_is_not_the_first_of_all);
	tcase_add_test(tcase, an_imported_average_recognizes_no_snapshot);
	tcase_add_test(tcase, a_rank_waits_for_the_others_and_all_hear_the_same);
	tcase_add_test(tcase, the_next_daemon_knows_the_snapshots_from_its_memory);
	tcase_add_test(tcase, the_next_daemon_knows_the_snapshots_from_a_checkpoint);
	tcase_add_loop_test(tcase, the_weights_of_abandoned_steps_are_forgotten, 0, sizeof ends / sizeof ends[0]);
	tcase_add_test(tcase, sums_of_snapshots_written_as_text_come_back_as_they_were);
	tcase_add_test(tcase, an_average_is_whole_on_disk_before_it_gives_way_to_a_new_training);
	tcase_add_loop_test(tcase, an_average_that_has_given_way_still_knows_its_snapshots, 1, 4);
	tcase_add_test(tcase, an_average_that_goes_back_leaves_the_later_one_on_disk);
	tcase_add_test(tcase, an_average_that_cannot_be_written_is_not_replaced);
	return run_suite(suite_of(tcase));
}

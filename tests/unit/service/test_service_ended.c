/*
 * Models whose training has ended live on disk alone, and come back when somebody asks for them. Without a disk those that nobody has
 * named give way where another one needs the room, and nothing else does.
 */
#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/limits.h"
#include "tests/unit/one_service.h"

#include <check.h>
#include <errno.h>
#include <string.h>

#include "tests/run_suite.h"
#include "tests/unit/disk_generations.h"
#include "tests/unit/disk_model.h"
#include "tests/unit/random_model.h"

enum { ALICE = 1000, BOB = 1001, COUNT = 6, READER = 900, STAGES_BYTES = 4 * LAYOUT_PAGE_BYTES };
enum { MINUTE_MS = 60000 };

static struct fake_trainer trainers[COUNT];
static uint64_t bytes; /* what one model takes of the memory */
static struct disk *disk;

static void setup(void)
{
	static const char *const names[COUNT] = { "Net-1", "Net-2", "Net-3", "Net-4", "run42", "probe" };

	fake_host_init(&host);
	host.uid = ALICE;
	host.state_dir = "/state";
	host.settings.checkpoint_interval_ms = 1000;
	fake_host_start(&host);
	for (int i = 0; i < COUNT; i++) {
		fake_trainer_init(&trainers[i], &host, names[i], fake_manifest(0, 1));
		trainers[i].unnamed = i < 4;
	}
	fake_trainer_join(&trainers[5]);
	bytes = service_memory_bytes(host.service);
	fake_host_expect(&host, fake_query(&host, OP_REMOVE, "probe"), 0);
}

static void limit(uint64_t memory, uint64_t models)
{
	host.settings.memory_bytes_max = memory;
	host.settings.model_count_max = models;
	service_reconfigure(host.service, &host.now, &host.settings);
}

/* Runs a training that has one snapshot averaged and goes. */
static void run(int i)
{
	fake_trainer_join(&trainers[i]);
	fake_trainer_fill(&trainers[i], 0, (float)i);
	fake_host_expect(&host, fake_trainer_push(&trainers[i], 1, 0, true), 0);
	host.now.wall_us += 1000000;
	fake_host_gone(&host, trainers[i].peer);
}

static bool is_there(int i)
{
	return service_find(host.service, trainers[i].model, strlen(trainers[i].model)) != NULL;
}

static void refused(int i, int status)
{
	uint64_t events = host.event_count;

	fake_host_expect(&host, fake_trainer_register(&trainers[i]), status);
	/* A lack of memory is logged, and nothing else happens. */
	ck_assert_uint_eq(host.event_count, events + (status == STATUS_EMEMORY));
	ck_assert(status != STATUS_EMEMORY || strstr(host.event, "refused"));
}

START_TEST(the_model_that_is_unused_longest_gives_way_and_no_more_than_needed)
{
	limit(3 * bytes, 16);
	run(1);
	run(0);
	run(2);
	fake_trainer_join(&trainers[4]);
	ck_assert(is_there(0) && !is_there(1) && is_there(2) && is_there(4));
	run(3);
	ck_assert(!is_there(0) && is_there(2) && is_there(3) && is_there(4));
}
END_TEST

START_TEST(a_model_that_gave_way_is_told_of_in_the_log)
{
	limit(bytes, 16);
	run(0);
	host.prompt = false;
	(void)fake_trainer_register(&trainers[4]);
	ck_assert_int_eq(host.event_kind, EVENT_MODEL_REMOVED);
	ck_assert_msg(strstr(host.event, "Net-1: removed from memory to make room for 'run42'") != NULL, "%s",
	              host.event);
	fake_host_settle(&host);
	ck_assert(is_there(4));
}
END_TEST

START_TEST(a_model_that_has_a_name_or_is_in_use_does_not_give_way)
{
	uint64_t view;

	limit(bytes, 16);
	/* In use is a model whose trainer has registered, before it attaches and after. */
	fake_trainer_registered(&trainers[0], fake_trainer_register(&trainers[0]));
	refused(1, STATUS_EMEMORY);
	fake_trainer_attached(&trainers[0], fake_trainer_attach(&trainers[0]));
	refused(1, STATUS_EMEMORY);
	fake_trainer_fill(&trainers[0], 0, 1);
	fake_host_expect(&host, fake_trainer_push(&trainers[0], 1, 0, true), 0);
	/* In use is also a model that somebody reads, or of which somebody waits for the next version. */
	fake_host_expect(&host, fake_view(&host, READER, "Net-1", "ema", 0, 0), 0);
	fake_host_gone(&host, trainers[0].peer);
	refused(1, STATUS_EMEMORY);
	fake_host_gone(&host, READER);
	view = fake_view(&host, READER, "Net-1", "ema", 7, 100000);
	refused(1, STATUS_EMEMORY);
	fake_host_gone(&host, READER);
	ck_assert_ptr_null(fake_host_answer(&host, view));
	/* A model that a trainer registers by a name of the user's does not give way any more. */
	trainers[0].unnamed = false;
	fake_trainer_join(&trainers[0]);
	fake_host_gone(&host, trainers[0].peer);
	refused(1, STATUS_EMEMORY);
	ck_assert(is_there(0));
}
END_TEST

START_TEST(no_model_gives_way_where_that_would_not_be_enough)
{
	limit(2 * bytes, 16);
	run(0);
	fake_trainer_join(&trainers[4]);
	limit(bytes, 16);
	refused(1, STATUS_EMEMORY);
	ck_assert(is_there(0) && is_there(4));
}
END_TEST

START_TEST(unnamed_models_make_room_in_every_limit)
{
	limit(1 << 30, 2);
	run(0);
	run(1);
	fake_trainer_join(&trainers[2]);
	ck_assert(!is_there(0) && is_there(1));
	host.settings.segment_count_max = 2 * 5;
	limit(1 << 30, 16);
	fake_trainer_join(&trainers[3]);
	ck_assert(!is_there(1) && is_there(2) && is_there(3));
}
END_TEST

START_TEST(a_user_s_own_models_give_way_first_and_those_of_others_for_common_limits_alone)
{
	run(0);
	host.uid = BOB;
	run(1);
	host.settings.owner_model_count_max = 1;
	limit(2 * bytes, 16);
	/* Bob's own model gives way, although Alice's is older. */
	fake_trainer_join(&trainers[2]);
	ck_assert(is_there(0) && !is_there(1) && is_there(2));
	/* If Bob's share is used up, Alice's model does not give way for him. */
	refused(4, STATUS_ELIMIT);
	ck_assert(is_there(0));
	host.settings.owner_model_count_max = 0;
	limit(2 * bytes, 16);
	fake_trainer_join(&trainers[4]);
	ck_assert(!is_there(0) && is_there(2) && is_there(4));
}
END_TEST

START_TEST(unnamed_models_make_room_where_the_host_has_none_left)
{
	run(0);
	run(1);
	host.memory_room = host.segment_bytes + STAGES_BYTES;
	fake_trainer_join(&trainers[4]);
	ck_assert(!is_there(0) && is_there(1) && is_there(4));
	/* No model gives way if the room of all of them would not be enough. */
	host.memory_room = 1;
	fake_host_expect(&host, fake_trainer_register(&trainers[2]), STATUS_EMEMORY);
	ck_assert(is_there(1));
}
END_TEST

START_TEST(a_start_that_is_refused_half_way_gives_everything_back)
{
	const struct tensor_row row = { "w", DTYPE_F32, false, SHAPE(100000) };
	struct fake_trainer large[2];

	for (uint32_t r = 0; r < 2; r++) {
		fake_trainer_init(&large[r], &host, "large", manifest_shard(&row, 1, r, 2));
		large[r].rank = r;
		large[r].world = 2;
	}
	/* The model gets its memory, and so does one of its trainers, but not the other. */
	for (uint32_t r = 0; r < 2; r++)
		fake_trainer_registered(&large[r], fake_trainer_register(&large[r]));
	fake_trainer_attached(&large[0], fake_trainer_attach(&large[0]));
	host.memory_room = host.segment_bytes;
	fake_host_expect(&host, fake_trainer_attach(&large[1]), STATUS_EMEMORY);
	ck_assert_ptr_nonnull(service_find(host.service, "large", 5));
	fake_host_gone(&host, large[0].peer);
	ck_assert_ptr_null(service_find(host.service, "large", 5));
	ck_assert_uint_eq(host.segment_bytes, 0);
	/* A smaller model fits afterwards. */
	fake_trainer_join(&trainers[4]);
	ck_assert(is_there(4));
}
END_TEST

START_TEST(the_next_daemon_knows_which_models_may_give_way)
{
	run(0);
	ck_assert_int_eq(fake_host_crash(&host), 0);
	limit(bytes, 16);
	fake_trainer_join(&trainers[4]);
	ck_assert(!is_there(0) && is_there(4));
}
END_TEST

/* ---- on disk ----------------------------------------------------------------------------------------------------- */

static void setup_disk(void)
{
	disk = disk_create();
	disk_use(disk);
	setup();
	host.file_do = disk_job_run;
	ck_assert_int_eq(service_recover_checkpoints(host.service, &host.now), 0);
	fake_host_settle(&host);
}

static void teardown_disk(void)
{
	host_end();
	disk_destroy(disk);
}

START_TEST(the_model_of_an_ended_training_lives_on_disk_and_is_read_for_whoever_asks)
{
	uint64_t written;

	run(4);
	fake_host_wait(&host, 3 * MINUTE_MS);
	ck_assert(!is_there(4));
	ck_assert_uint_eq(service_memory_bytes(host.service), 0);
	written = service_counters(host.service)->checkpoints_written;
	ck_assert_float_eq(fake_average(&host, "run42", NULL), 4);
	ck_assert(is_there(4));
	/* The model has not changed since it was read, so it goes without being written again. */
	fake_host_wait(&host, 3 * MINUTE_MS);
	ck_assert(!is_there(4));
	ck_assert_uint_eq(service_counters(host.service)->checkpoints_written, written);
	/* The model's trainer goes on from the average on disk. */
	fake_trainer_join(&trainers[4]);
	ck_assert_uint_eq(*model_newest_step(service_find(host.service, "run42", 5)), 1);
}
END_TEST

START_TEST(a_model_stays_in_memory_while_somebody_uses_it)
{
	run(4);
	for (int minute = 0; minute < 5; minute++) {
		fake_host_expect(&host, fake_query(&host, OP_SHOW, "run42"), 0);
		fake_host_wait(&host, MINUTE_MS - 1000);
		ck_assert(is_there(4));
	}
	fake_host_expect(&host, fake_view(&host, READER, "run42", "ema", 0, 0), 0);
	fake_host_wait(&host, 5 * MINUTE_MS);
	ck_assert(is_there(4));
	fake_host_gone(&host, READER);
	fake_host_wait(&host, 2 * MINUTE_MS);
	ck_assert(!is_there(4));
}
END_TEST

START_TEST(named_models_are_written_to_disk_and_make_room)
{
	limit(bytes, 16);
	run(4);
	run(5);
	run(0);
	ck_assert(!is_there(4) && !is_there(5) && is_there(0));
	ck_assert_float_eq(fake_average(&host, "run42", NULL), 4);
	ck_assert_float_eq(fake_average(&host, "probe", NULL), 5);
	ck_assert_float_eq(fake_average(&host, "Net-1", NULL), 0);
}
END_TEST

START_TEST(a_model_that_cannot_be_written_stays_in_memory)
{
	const struct disk_faults full = { .countdown = 1, .error = ENOSPC, .for_ever = true };

	limit(bytes, 16);
	run(4);
	fake_host_wait(&host, 2000);
	fake_trainer_join(&trainers[4]);
	fake_trainer_fill(&trainers[4], 0, 4);
	fake_host_expect(&host, fake_trainer_push(&trainers[4], 2, 0, true), 0);
	disk_faults_set(disk, &full);
	fake_host_gone(&host, trainers[4].peer);
	fake_host_expect(&host, fake_trainer_register(&trainers[5]), STATUS_EMEMORY);
	ck_assert(is_there(4));
	ck_assert_float_eq(fake_average(&host, "run42", NULL), 4);
	disk_faults_set(disk, &(struct disk_faults){ .countdown = 0 });
	fake_host_wait(&host, MINUTE_MS);
	fake_trainer_join(&trainers[5]);
	ck_assert(!is_there(4));
}
END_TEST

/* How the training ends: 0: its trainer goes after the last update; 1: before it; 2: after its profiles were changed. */
START_TEST(a_run_is_written_once_when_its_last_trainer_has_gone)
{
	const char *const added[] = { "slow=constant:decay=0.999", NULL };

	host.settings.checkpoint_interval_ms = 10 * MINUTE_MS;
	limit(1 << 30, 16);
	fake_trainer_join(&trainers[4]);
	fake_trainer_fill(&trainers[4], 0, 4);
	fake_host_expect(&host, fake_trainer_push(&trainers[4], 1, 0, true), 0);
	host.prompt = _i != 1;
	fake_host_expect(&host, fake_trainer_push(&trainers[4], 2, 0, false), 0);
	if (_i == 2)
		fake_host_expect(&host, fake_profiles_set(&host, "run42", added, 1000), 0);
	ck_assert_uint_eq(service_counters(host.service)->checkpoints_written, 0);
	fake_host_gone(&host, trainers[4].peer);
	host.prompt = true;
	fake_host_settle(&host);
	ck_assert_uint_eq(service_counters(host.service)->checkpoints_written, 1);
	/* No time has passed, and the memory is lost. */
	fake_host_restart(&host);
	ck_assert_int_eq(service_recover_checkpoints(host.service, &host.now), 0);
	fake_host_settle(&host);
	ck_assert_float_eq(fake_average(&host, "run42", NULL), 4);
	ck_assert_uint_eq(*model_newest_step(service_find(host.service, "run42", 5)), 2);
}
END_TEST

/* The first model is named (bit 0) or not, and the retry of its checkpoint fails (bit 1) or not. */
START_TEST(a_new_training_waits_for_the_retried_checkpoint_of_the_model_that_must_make_room)
{
	const bool is_named = _i & 1, fails = _i & 2;
	const int first = is_named ? 4 : 0;
	uint64_t registration;

	limit(1 << 30, 1);
	run(first);
	fake_trainer_join(&trainers[first]);
	fake_trainer_fill(&trainers[first], 0, (float)first);
	fake_host_expect(&host, fake_trainer_push(&trainers[first], 2, 0, true), 0);
	host.file_status = -ENOSPC;
	fake_host_gone(&host, trainers[first].peer);
	ck_assert_uint_eq(service_counters(host.service)->checkpoints_failed, 1);
	host.holds_files = true;
	fake_host_wait(&host, 1000);
	ck_assert_uint_gt(host.file_count, 0);
	registration = fake_trainer_register(&trainers[5]);
	ck_assert_ptr_null(fake_host_answer(&host, registration));
	ck_assert(is_there(first));
	host.file_status = fails ? -ENOSPC : 0;
	host.holds_files = false;
	fake_host_settle(&host);
	fake_host_expect(&host, registration, is_named && fails ? STATUS_ELIMIT : 0);
	ck_assert(is_there(first) == (is_named && fails) && is_there(5) != is_there(first));
	limit(1 << 30, 16);
	if (!fails || is_named)
		ck_assert_float_eq(fake_average(&host, trainers[first].model, NULL), (float)first);
}
END_TEST

START_TEST(the_state_of_a_model_follows_its_use)
{
	const struct model *model;

	fake_trainer_join(&trainers[4]);
	model = service_find(host.service, "run42", 5);
	ck_assert_int_eq(model->state, MODEL_SERVING);
	fake_host_expect(&host, fake_trainer_push(&trainers[4], 1, 0, true), 0);
	fake_host_gone(&host, trainers[4].peer);
	ck_assert_int_eq(model->state, MODEL_IDLE);
	/* A request that waits in vain uses the model until its deadline. */
	(void)fake_view(&host, READER, "run42", "ema", 7, 5000);
	ck_assert_int_eq(model->state, MODEL_SERVING);
	fake_host_wait(&host, 5000);
	ck_assert_int_eq(model->state, MODEL_IDLE);
	host.holds_files = true;
	fake_host_wait(&host, MINUTE_MS);
	ck_assert_int_eq(model->state, MODEL_EVICTING);
	fake_host_expect(&host, fake_view(&host, READER, "run42", "ema", 0, 0), 0);
	ck_assert_int_eq(model->state, MODEL_SERVING);
	host.holds_files = false;
	fake_host_settle(&host);
	ck_assert(is_there(4));
}
END_TEST

START_TEST(files_that_somebody_has_removed_are_written_again_before_their_model_goes)
{
	run(4);
	fake_host_wait(&host, 2000);
	ck_assert(disk_has(disk, "/state/checkpoints", "run42"));
	disk_remove(disk, "/state/checkpoints/run42");
	fake_host_wait(&host, 3 * MINUTE_MS);
	ck_assert(!is_there(4));
	ck_assert_float_eq(fake_average(&host, "run42", NULL), 4);
}
END_TEST

START_TEST(removing_a_model_that_lives_on_disk_leaves_nothing_there)
{
	run(4);
	run(5);
	fake_host_wait(&host, 3 * MINUTE_MS);
	fake_host_expect(&host, fake_query(&host, OP_REMOVE, "run42"), 0);
	ck_assert(!disk_has(disk, "/state/checkpoints", "run42"));
	fake_host_expect(&host, fake_query(&host, OP_SHOW, "run42"), STATUS_ENOMODEL);
	fake_host_expect(&host, fake_query(&host, OP_SHOW, "probe"), 0);
	fake_host_expect(&host, fake_query(&host, OP_REMOVE, "probe"), 0);
	ck_assert(!disk_has(disk, "/state/checkpoints", "probe"));
}
END_TEST

START_TEST(a_list_shows_a_model_on_disk_as_it_was_in_memory)
{
	const struct fake_reply *answer;

	run(4);
	fake_host_wait(&host, 3 * MINUTE_MS);
	for (int i = 0; i < 2; i++) {
		answer = fake_host_expect(&host, fake_query(&host, OP_LIST, NULL), 0);
		ck_assert_msg(strstr(answer->body, "\"model\":\"run42\"") && strstr(answer->body, "\"state\":\"disk\"") &&
		              strstr(answer->body, "\"step\":1,") && strstr(answer->body, "\"profiles\":[\"ema\"]") &&
		              strstr(answer->body, "\"parameters\":24,") && !strstr(answer->body, "\"disk_bytes\":0"),
		              "%s", answer->body);
		fake_host_restart(&host);
		ck_assert_int_eq(service_recover_checkpoints(host.service, &host.now), 0);
		fake_host_settle(&host);
	}
}
END_TEST

static const struct fake_reply *aside_return(const char *name, int status)
{
	struct request request = { .operation = OP_ROLLBACK };

	request_set(&request, model, text_of(name));
	request_set(&request, step, 0);
	request_set(&request, aside, true);
	return fake_host_expect(&host, fake_host_ask(&host, 2000, &request, NULL, 0), status);
}

START_TEST(a_model_set_aside_comes_back_and_the_same_request_undoes_it)
{
	run(4);
	fake_host_wait(&host, 2000);
	trainers[4].resume = "never";
	fake_trainer_join(&trainers[4]);
	fake_trainer_fill(&trainers[4], 0, 7);
	fake_host_expect(&host, fake_trainer_push(&trainers[4], 3, 0, true), 0);
	/* While the new training runs the old average cannot come back, whether the new one has a checkpoint or not. */
	(void)aside_return("run42", STATUS_EBUSY);
	fake_host_wait(&host, 2000);
	(void)aside_return("run42", STATUS_EBUSY);
	fake_host_gone(&host, trainers[4].peer);
	for (int i = 0; i < 4; i++) {
		ck_assert_uint_eq(aside_return("run42", 0)->reply.step, i % 2 ? 3 : 1);
		ck_assert_float_eq(fake_average(&host, "run42", NULL), i % 2 ? 7 : 4);
	}
}
END_TEST

START_TEST(a_dry_run_brings_no_archived_run_back)
{
	struct request request = { .operation = OP_ROLLBACK };

	run(4);
	trainers[4].resume = "never";
	fake_trainer_join(&trainers[4]);
	fake_trainer_fill(&trainers[4], 0, 7);
	fake_host_expect(&host, fake_trainer_push(&trainers[4], 3, 0, true), 0);
	fake_host_gone(&host, trainers[4].peer);
	request_set(&request, model, text_of("run42"));
	request_set(&request, step, 0);
	request_set(&request, aside, true);
	request_set(&request, dry_run, true);
	fake_host_expect(&host, fake_host_ask(&host, 2000, &request, NULL, 0), STATUS_EARGUMENT);
	ck_assert_float_eq(fake_average(&host, "run42", NULL), 7);
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("service_ended"), *on_disk = tcase_create("on disk");

	tcase_add_checked_fixture(tests, setup, host_end);
	tcase_add_test(tests, the_model_that_is_unused_longest_gives_way_and_no_more_than_needed);
	tcase_add_test(tests, a_model_that_gave_way_is_told_of_in_the_log);
	tcase_add_test(tests, a_model_that_has_a_name_or_is_in_use_does_not_give_way);
	tcase_add_test(tests, no_model_gives_way_where_that_would_not_be_enough);
	tcase_add_test(tests, unnamed_models_make_room_in_every_limit);
	tcase_add_test(tests, a_user_s_own_models_give_way_first_and_those_of_others_for_common_limits_alone);
	tcase_add_test(tests, unnamed_models_make_room_where_the_host_has_none_left);
	tcase_add_test(tests, a_start_that_is_refused_half_way_gives_everything_back);
	tcase_add_test(tests, the_next_daemon_knows_which_models_may_give_way);
	tcase_add_checked_fixture(on_disk, setup_disk, teardown_disk);
	tcase_add_test(on_disk, the_model_of_an_ended_training_lives_on_disk_and_is_read_for_whoever_asks);
	tcase_add_test(on_disk, a_model_stays_in_memory_while_somebody_uses_it);
	tcase_add_test(on_disk, named_models_are_written_to_disk_and_make_room);
	tcase_add_test(on_disk, a_model_that_cannot_be_written_stays_in_memory);
	tcase_add_loop_test(on_disk, a_run_is_written_once_when_its_last_trainer_has_gone, 0, 3);
	tcase_add_loop_test(on_disk, a_new_training_waits_for_the_retried_checkpoint_of_the_model_that_must_make_room, 0, 4);
	tcase_add_test(on_disk, the_state_of_a_model_follows_its_use);
	tcase_add_test(on_disk, a_dry_run_brings_no_archived_run_back);
	tcase_add_test(on_disk, files_that_somebody_has_removed_are_written_again_before_their_model_goes);
	tcase_add_test(on_disk, removing_a_model_that_lives_on_disk_leaves_nothing_there);
	tcase_add_test(on_disk, a_list_shows_a_model_on_disk_as_it_was_in_memory);
	tcase_add_test(on_disk, a_model_set_aside_comes_back_and_the_same_request_undoes_it);
	return run_suite(suite_of(tests, on_disk));
}

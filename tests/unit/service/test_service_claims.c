/*
 * A daemon that shares its state directory: what it has in memory must give way to what another node has written since.
 */
#include "daemon/core/model/model.h"
#include "tests/unit/one_checkpoint.h"

#include <check.h>
#include <errno.h>

#include "tests/run_suite.h"

/* The state directory at step 2, and after another node has continued the run to step 8. */
static struct disk *before, *after;
static uint64_t stamp;
static struct claim_holder holder; /* of a claim that cannot be removed; its beat is 0 if all claims are free */

static bool is_taken_for_dead;

static void job_run(struct store_job *job)
{
	if (job->kind != JOB_CLAIM) {
		disk_job_run(job);
		return;
	}
	job->claim.stamp = stamp;
	job->holder = holder;
	is_taken_for_dead = is_taken_for_dead || job->claim.dead_beat != 0;
	if (job->claim.action == CLAIM_TAKE && holder.beat != 0)
		job->status = STATUS_EBUSY;
}

static void jobs_run(void)
{
	host.holds_files = false;
	fake_host_settle(&host);
}

/* keep_count: how many checkpoints the other node keeps. */
static void nodes_begin(uint32_t keep_count)
{
	setup();
	host.service->settings.checkpoint_keep_count = keep_count;
	push_until(1, 2);
	checkpoint_write();
	before = disk_copy(disk);
	for (uint64_t step = 3; step <= 8; step++) {
		push(step);
		checkpoint_write();
	}
	after = disk;
	restart();
	disk_use(before);
	stamp = 1;
	is_taken_for_dead = false;
	holder = (struct claim_holder){.node = ""};
	host.file_do = job_run;
	host.service->facts.shares_state = true;
	jobs_run();
}

static void other_node_writes(void)
{
	disk_use(after);
	stamp++;
}

static void nodes_end(void)
{
	teardown();
	disk_destroy(before);
}

START_TEST(a_trainer_does_not_resume_from_a_load_that_began_before_another_node_wrote)
{
	uint64_t number;

	nodes_begin(_i == 0 ? 16 : 1);
	host.prompt = false;
	(void)fake_load(&host, "run42/net");
	while (host.file_count > 0)
		fake_host_write(&host);
	ck_assert_int_eq(model_of("run42/net")->state, MODEL_LOADING);
	other_node_writes();
	number = fake_trainer_register(&trainer);
	while (host.file_count > 0)
		fake_host_write(&host);
	host.prompt = true;
	jobs_run();
	ck_assert_uint_eq(fake_host_expect(&host, number, 0)->reply.last_step, 8);
}
END_TEST

START_TEST(a_reader_gets_what_another_node_wrote_during_an_earlier_load)
{
	nodes_begin(16);
	host.prompt = false;
	(void)fake_load(&host, "run42/net");
	while (host.file_count > 0)
		fake_host_write(&host);
	other_node_writes();
	fake_host_pass(&host, 500);
	(void)fake_load(&host, "run42/net");
	while (host.file_count > 0)
		fake_host_write(&host);
	host.prompt = true;
	jobs_run();
	fake_host_pass(&host, 500);
	ck_assert_uint_eq(fake_host_expect(&host, fake_view(&host, 7, "run42/net", NULL, 0, 0), 0)->reply.step, 8);
}
END_TEST

START_TEST(a_remount_does_not_write_an_idle_copy_over_another_nodes_steps)
{
	nodes_begin(1);
	(void)fake_host_expect(&host, fake_load(&host, "run42/net"), 0);
	other_node_writes();
	service_disk_changed(host.service, &host.now);
	jobs_run();
	fake_host_wait(&host, 2000);
	ck_assert_uint_eq(counters()->checkpoints_written, 0);
	ck_assert_uint_eq(fake_host_expect(&host, fake_trainer_register(&trainer), 0)->reply.last_step, 8);
}
END_TEST

START_TEST(a_mount_without_the_run_gets_the_idle_copy)
{
	nodes_begin(1);
	(void)fake_host_expect(&host, fake_load(&host, "run42/net"), 0);
	disk_remove(before, "/state/checkpoints/run42%net");
	service_disk_changed(host.service, &host.now);
	jobs_run();
	fake_host_wait(&host, 2000);
	ck_assert_uint_eq(counters()->checkpoints_written, 1);
}
END_TEST

START_TEST(a_load_that_lacked_memory_is_tried_again_after_the_wait_for_a_claim)
{
	nodes_begin(1);
	host.memory_status = STATUS_EMEMORY;
	(void)fake_host_expect(&host, fake_load(&host, "run42/net"), STATUS_EMEMORY);
	host.memory_status = 0;
	fake_host_wait(&host, 5000);
	(void)fake_host_expect(&host,
			       _i == 0 ? fake_load(&host, "run42/net") : fake_trainer_register(&trainer), 0);
}
END_TEST

START_TEST(removing_an_unknown_profile_fails_after_the_wait_for_a_claim_and_a_load)
{
	nodes_begin(1);
	(void)fake_host_expect(&host, fake_profile_remove(&host, "run42/net", "unknown", 1000), STATUS_ENOPROFILE);
}
END_TEST

START_TEST(a_dead_nodes_claim_that_cannot_be_removed_ends_the_wait)
{
	uint64_t number;

	nodes_begin(1);
	holder = (struct claim_holder){.node = "node7", .beat = 1};
	number = fake_trainer_register(&trainer);
	fake_host_wait(&host, CLAIM_SILENCE_MS - 1000);
	ck_assert_ptr_null(fake_host_answer(&host, number));
	fake_host_wait(&host, 3000);
	says(fake_host_expect(&host, number, STATUS_EBUSY)->error, "node7");
}
END_TEST

static void server_pause(uint64_t ms)
{
	host.holds_files = true;
	fake_host_wait(&host, ms);
	jobs_run();
}

static void rival_begin(bool has_file_server)
{
	nodes_begin(1);
	host.service->facts.has_file_server = has_file_server;
	host.service->settings.wait_max_ms = 3600000;
	holder = (struct claim_holder){.node = "node7", .beat = 1, .age_ms = 60000};
	(void)fake_trainer_register(&trainer);
}

START_TEST(a_pause_of_the_server_is_not_the_holders_silence)
{
	rival_begin(true);
	server_pause(30000);
	fake_host_wait(&host, 30000);
	ck_assert(!is_taken_for_dead);
	fake_host_wait(&host, CLAIM_SILENCE_MS + 1000);
	ck_assert(is_taken_for_dead);
}
END_TEST

START_TEST(a_server_that_stays_slow_still_frees_a_dead_nodes_name)
{
	rival_begin(true);
	for (int i = 0; i < 20; i++)
		server_pause(4000);
	ck_assert(is_taken_for_dead);
}
END_TEST

START_TEST(an_expired_claim_is_freed_sooner_on_a_local_disk)
{
	const bool has_file_server = _i;

	rival_begin(has_file_server);
	fake_host_wait(&host, 6000);
	ck_assert(is_taken_for_dead != has_file_server);
}
END_TEST

/* A client gives up on a request that reports no progress for some seconds. */
START_TEST(a_wait_for_another_nodes_claim_is_progress_until_the_name_is_free)
{
	struct request request = {.operation = OP_REMOVE};
	const struct fake_reply *answer;
	uint64_t free_ms;

	nodes_begin(1);
	holder = (struct claim_holder){.node = "node7", .beat = 1};
	free_ms = host.now.monotonic_ms + CLAIM_SILENCE_MS / 2;
	request_set(&request, model, text_of("run42/net"));
	request_set(&request, call_id, 7);
	request_set(&request, timeout_ms, 2000);
	do {
		const uint64_t number = fake_host_ask(&host, 5000, &request, NULL, 0);
		const uint64_t due_ms = host.now.monotonic_ms + 1000;

		if (host.now.monotonic_ms >= free_ms)
			holder = (struct claim_holder){.node = ""};
		while (!(answer = fake_host_answer(&host, number))) {
			ck_assert_uint_lt(host.now.monotonic_ms, due_ms);
			fake_host_wait(&host, 50);
		}
	} while (answer->reply.status == -EINPROGRESS);
	ck_assert_int_eq(answer->reply.status, 0);
	ck_assert_uint_ge(host.now.monotonic_ms, free_ms);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("claims");

	tcase_add_checked_fixture(tcase, NULL, nodes_end);
	tcase_add_loop_test(tcase, a_trainer_does_not_resume_from_a_load_that_began_before_another_node_wrote, 0, 2);
	tcase_add_test(tcase, a_reader_gets_what_another_node_wrote_during_an_earlier_load);
	tcase_add_test(tcase, a_remount_does_not_write_an_idle_copy_over_another_nodes_steps);
	tcase_add_test(tcase, a_mount_without_the_run_gets_the_idle_copy);
	tcase_add_loop_test(tcase, a_load_that_lacked_memory_is_tried_again_after_the_wait_for_a_claim, 0, 2);
	tcase_add_test(tcase, removing_an_unknown_profile_fails_after_the_wait_for_a_claim_and_a_load);
	tcase_add_test(tcase, a_dead_nodes_claim_that_cannot_be_removed_ends_the_wait);
	tcase_add_test(tcase, a_pause_of_the_server_is_not_the_holders_silence);
	tcase_add_test(tcase, a_server_that_stays_slow_still_frees_a_dead_nodes_name);
	tcase_add_loop_test(tcase, an_expired_claim_is_freed_sooner_on_a_local_disk, 0, 2);
	tcase_add_test(tcase, a_wait_for_another_nodes_claim_is_progress_until_the_name_is_free);
	return run_suite(suite_of(tcase));
}

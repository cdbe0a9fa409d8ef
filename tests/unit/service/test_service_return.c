/*
 * The way back from a checkpoint into a new daemon: what comes back, and what happens to a model that does not fit, cannot be read
 * or is damaged.
 */
#include "daemon/core/http/web.h"
#include "daemon/core/model/model.h"
#include "tests/unit/one_checkpoint.h"

#include <check.h>
#include <errno.h>
#include <fcntl.h>
#include <string.h>

#include "tests/run_suite.h"

/* The trainer goes on with the average: step 10 moves it half of the way. */
static void goes_on(float ema)
{
	ck_assert(fake_average(&host, "run42/net", "ema") == ema);
	push(10);
	ck_assert(fake_average(&host, "run42/net", "ema") == ema + 0.5f * (10 - ema));
}

START_TEST(a_model_comes_back_as_it_was_and_is_continued)
{
	const struct fake_reply *answer;
	uint64_t number, epoch = trainer.epoch;
	float ema, slow;

	push_until(1, 9);
	checkpoint_write();
	ema = fake_average(&host, "run42/net", "ema");
	slow = fake_average(&host, "run42/net", "slow");
	restart();
	(void)disk_find("run42/net");
	disk_do(JOB_READ);
	ck_assert_uint_eq(counters()->models_recovered, 1);
	ck_assert(fake_average(&host, "run42/net", "ema") == ema);
	ck_assert(fake_average(&host, "run42/net", "slow") == slow);
	number = fake_trainer_register(&trainer);
	answer = fake_host_expect(&host, number, 0);
	ck_assert(answer->reply.resumed);
	ck_assert_uint_eq(answer->reply.last_step, 9);
	ck_assert_uint_eq(answer->reply.version, 9);
	ck_assert_uint_gt(answer->reply.epoch, epoch);
	fake_trainer_registered(&trainer, number);
	fake_trainer_attached(&trainer, fake_trainer_attach(&trainer));
	goes_on(ema);
	ck_assert_uint_eq(host.file_count, 0);
}
END_TEST

START_TEST(norms_are_judged_across_a_restart)
{
	trainer.guards = "norm_jump=0.5";
	fake_trainer_join(&trainer);
	for (uint64_t step = 1; step <= 3; step++) {
		fake_trainer_fill(&trainer, 0, 1 + (float)step / 8);
		(void)fake_host_expect(&host, fake_trainer_push(&trainer, step, 0, true), 0);
	}
	checkpoint_write();
	restart();
	trainer.guards = "norm_jump=0.5";
	(void)disk_find("run42/net");
	disk_do(JOB_READ);
	fake_trainer_join(&trainer);
	fake_trainer_fill(&trainer, 0, 1.375f * 1.51f);
	ck_assert_str_eq(fake_host_expect(&host, fake_trainer_push(&trainer, 4, 0, true), 0)->outcome, "norm-jump");
	fake_trainer_fill(&trainer, 0, 1.375f * 1.49f);
	ck_assert_str_eq(fake_host_expect(&host, fake_trainer_push(&trainer, 5, 0, true), 0)->outcome, "applied");
}
END_TEST

/* The service refuses the request, because the model is on disk and has no room in memory. */
static void is_told(uint64_t number)
{
	ck_assert_ptr_nonnull(strstr(fake_host_expect(&host, number, STATUS_ELIMIT)->error, "is on disk, but loading"));
}

/* Once it has replied, the server's thread may free the request and use its memory again. */
static bool web_reply_fail(void *context, const struct web_request *request)
{
	(void)context;
	((struct web_request *)request)->peer = 0;
	return false;
}

START_TEST(a_late_download_that_cannot_be_sent_ends_its_lease)
{
	struct web_request request = {.peer = PEER_DOWNLOAD_FIRST, .path = "/v1/models/run42/net/ema.safetensors"};
	const struct web_rules rules = {.token = ""};
	struct web_answer answer;

	push_until(1, 2);
	checkpoint_write();
	restart();
	(void)disk_find("run42/net");
	host.service->host.web_reply = web_reply_fail;
	ck_assert(!service_web_request(host.service, &host.now, &request, &rules, &answer));
	disk_do(JOB_READ);
	ck_assert_int_eq(answer.code, 200);
	ck_assert_uint_eq(model_of("run42/net")->versions.lease_count, 0);
}
END_TEST

START_TEST(an_http_request_that_waits_for_a_load_is_answered_whatever_happens)
{
	enum { LOADED, NO_MEMORY, DISK_HANGS, DAEMON_STOPS };
	const struct web_request request = {.peer = PEER_DOWNLOAD_FIRST, .path = "/v1/recent/run42/net"};
	const struct web_rules rules = {.token = ""};
	struct web_answer answer;

	push_until(1, 2);
	checkpoint_write();
	restart();
	disk_do(JOB_SCAN);
	host.memory_status = _i == NO_MEMORY ? STATUS_EMEMORY : 0;
	ck_assert(!service_web_request(host.service, &host.now, &request, &rules, &answer));
	/* Reading the manifest for the report fails, so the model is loaded. */
	disk_do(JOB_INSPECT);
	host.file_status = -EIO;
	disk_do(JOB_OPEN);
	host.file_status = 0;
	if (_i == DISK_HANGS)
		fake_host_wait(&host, host.settings.wait_max_ms);
	else if (_i == DAEMON_STOPS)
		service_stop(host.service, &host.now);
	else
		disk_seek();
	if (_i == LOADED)
		disk_do(JOB_READ);
	ck_assert_uint_eq(host.web_reply_count, 1);
	ck_assert_int_eq(answer.code, _i == LOADED ? 200 : 503);
	free(answer.body);
	while (host.file_count > 0)
		fake_host_write(&host);
}
END_TEST

START_TEST(a_model_that_does_not_fit_stays_on_disk)
{
	uint64_t number;

	push_until(1, 2);
	checkpoint_write();
	fake_host_finish(&host);
	fake_host_init(&host);
	host.state_dir = "/state";
	host.holds_files = true;
	host.file_do = disk_job_run;
	host.settings.memory_bytes_max = 4096;
	fake_host_start(&host);
	ck_assert_int_eq(service_recover_checkpoints(host.service, &host.now), 0);
	trainer_begin();
	is_told(disk_find("run42/net"));
	ck_assert_uint_eq(host.file_count, 0); /* the service looks for no older checkpoint */
	ck_assert_uint_eq(counters()->checkpoints_bad, 0);
	ck_assert_uint_eq(counters()->models_recovered, 0);
	ck_assert_ptr_nonnull(strstr(host.event, "cannot be loaded from disk: model 'run42/net' needs "));
	status_has("\"left_on_disk\":[{\"model\":\"run42/net\",\"error\":\"model 'run42/net' needs ");
	/* A trainer begins the model anew only with resume=never, and only as its owner. */
	number = fake_trainer_register(&trainer);
	disk_seek();
	is_told(number);
	trainer.resume = "never";
	host.uid = 1001;
	host.refused = 1U << ACCESS_ADMIN;
	number = fake_trainer_register(&trainer);
	disk_seek();
	fake_host_expect(&host, number, -EACCES);
	host.uid = 0;
	trainer.resume = NULL;
	/* With more room the training goes on. */
	host.settings.memory_bytes_max = UINT64_C(1) << 30;
	service_reconfigure(host.service, &host.now, &host.settings);
	number = fake_trainer_register(&trainer);
	disk_seek();
	disk_do(JOB_READ);
	ck_assert(fake_host_expect(&host, number, 0)->reply.resumed);
	status_has("\"left_on_disk\":[]");
}
END_TEST

/* The host fails to carry out the order that waits. */
static void disk_refuse(enum job_kind kind)
{
	(void)queued(kind);
	host.file_status = -EACCES;
	fake_host_write(&host);
	host.file_status = 0;
}

/* Every look at the disk fails until the service answers the request. */
static const struct fake_reply *refused(uint64_t number, enum job_kind kind)
{
	for (int i = 0; i < 20 && !fake_host_answer(&host, number); i++) {
		if (host.file_count == 0)
			fake_host_wait(&host, 250);
		else
			disk_refuse(kind);
	}
	return fake_host_expect(&host, number, STATUS_EBUSY);
}

static void continued(uint64_t number, float ema)
{
	(void)fake_host_expect(&host, number, 0);
	fake_trainer_registered(&trainer, number);
	fake_trainer_attached(&trainer, fake_trainer_attach(&trainer));
	goes_on(ema);
}

/* Another daemon starts on the checkpoint of nine steps. Returns their average. */
static float averaged_before_restart(void)
{
	float ema;

	push_until(1, 9);
	checkpoint_write();
	ema = fake_average(&host, "run42/net", "ema");
	restart();
	return ema;
}

START_TEST(while_nobody_knows_what_is_on_disk_no_model_begins)
{
	float ema = averaged_before_restart();
	uint64_t number;

	disk_refuse(JOB_SCAN);
	ck_assert(!service_recovering(host.service));
	ck_assert_ptr_nonnull(strstr(host.event, "cannot list the models on disk"));
	/* The service tells trainers and readers that the model may be on disk. */
	ck_assert_ptr_nonnull(strstr(refused(fake_trainer_register(&trainer), JOB_SCAN)->error, "cannot check whether"));
	(void)fake_host_expect(&host, fake_query(&host, OP_SHOW, "run42/net"), STATUS_EBUSY);
	/* The next request makes the service look at the disk again. */
	number = fake_trainer_register(&trainer);
	disk_do(JOB_SCAN);
	disk_seek();
	ck_assert_ptr_null(fake_host_answer(&host, number));
	disk_do(JOB_READ);
	continued(number, ema);
	/* The service plans no further look at the disk. */
	ck_assert_uint_gt(service_due_ms(host.service), host.now.monotonic_ms + 250);
}
END_TEST

START_TEST(a_model_that_cannot_be_read_is_sought_again_and_others_begin)
{
	struct fake_trainer other;
	float ema = averaged_before_restart();
	uint64_t number;

	disk_do(JOB_SCAN);
	number = fake_load(&host, "run42/net");
	disk_refuse(JOB_FIND);
	fake_host_expect(&host, number, STATUS_EBUSY);
	status_has("\"left_on_disk\":[{\"model\":\"run42/net\",\"error\":\"writing 'it'");
	fake_trainer_init(&other, &host, "other", fake_manifest(0, 1));
	fake_trainer_join(&other);
	(void)refused(fake_trainer_register(&trainer), JOB_FIND);
	/* The model's owner cannot be read: only an administrator may replace it. */
	trainer.resume = "never";
	host.uid++;
	host.refused = 1U << ACCESS_ADMIN;
	number = fake_trainer_register(&trainer);
	disk_refuse(JOB_FIND);
	fake_host_expect(&host, number, -EACCES);
	trainer.resume = NULL;
	host.uid--;
	host.refused = 0;
	number = fake_trainer_register(&trainer);
	disk_seek();
	disk_do(JOB_READ);
	continued(number, ema);
	status_has("\"left_on_disk\":[]");
}
END_TEST

START_TEST(a_load_that_lacks_descriptors_is_tried_again_and_blocks_no_other_name)
{
	struct fake_trainer other;
	const float ema = averaged_before_restart();
	uint64_t number;

	disk_do(JOB_SCAN);
	number = fake_load(&host, "run42/net");
	host.file_status = -EMFILE;
	disk_do(JOB_FIND);
	host.file_status = 0;
	fake_host_expect(&host, number, STATUS_EBUSY);
	fake_trainer_init(&other, &host, "other", fake_manifest(0, 1));
	fake_trainer_join(&other);
	fake_host_wait(&host, 250);
	disk_seek();
	disk_do(JOB_READ);
	continued(fake_trainer_register(&trainer), ema);
}
END_TEST

START_TEST(a_manifest_in_another_place_goes_aside)
{
	int all;

	push(1);
	checkpoint_write();
	all = disk_calls.open("/state/checkpoints", O_RDONLY | O_DIRECTORY);
	ck_assert_int_eq(disk_calls.renameat(all, "run42%net", all, "other"), 0);
	disk_calls.close(all);
	restart();
	(void)disk_find("other");
	(void)queued(JOB_QUARANTINE);
	fake_host_write(&host);
	(void)queued(JOB_FIND);
	fake_host_write(&host);
	ck_assert_uint_eq(counters()->checkpoints_bad, 1);
}
END_TEST

/* The daemon dies while it reads averages from disk: the next one must not take the half-filled memory. */
START_TEST(a_recovery_that_dies_begins_anew)
{
	float ema = averaged_before_restart();

	(void)disk_find("run42/net");
	(void)queued(JOB_READ);
	ck_assert_uint_gt(host.segment_count, 0);
	ck_assert_int_eq(fake_host_crash(&host), 0);
	ck_assert_uint_eq(host.segment_count, 0);
	ck_assert_uint_eq(counters()->models_abandoned, 0);
	ck_assert_int_eq(service_recover_checkpoints(host.service, &host.now), 0);
	(void)disk_find("run42/net");
	disk_do(JOB_READ);
	/* A model that has been read whole outlives its daemon in memory. */
	ck_assert_int_eq(fake_host_crash(&host), 0);
	ck_assert_uint_eq(counters()->models_adopted, 1);
	fake_trainer_join(&trainer);
	goes_on(ema);
}
END_TEST

START_TEST(the_end_does_not_wait_for_a_recovery)
{
	push(1);
	checkpoint_write();
	restart();
	(void)disk_find("run42/net");
	service_stop(host.service, &host.now);
	disk_do(JOB_READ);
	ck_assert(service_idle(host.service));
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("return");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_test(tcase, a_model_comes_back_as_it_was_and_is_continued);
	tcase_add_test(tcase, norms_are_judged_across_a_restart);
	tcase_add_loop_test(tcase, an_http_request_that_waits_for_a_load_is_answered_whatever_happens, 0, 4);
	tcase_add_test(tcase, a_late_download_that_cannot_be_sent_ends_its_lease);
	tcase_add_test(tcase, a_model_that_does_not_fit_stays_on_disk);
	tcase_add_test(tcase, while_nobody_knows_what_is_on_disk_no_model_begins);
	tcase_add_test(tcase, a_model_that_cannot_be_read_is_sought_again_and_others_begin);
	tcase_add_test(tcase, a_load_that_lacks_descriptors_is_tried_again_and_blocks_no_other_name);
	tcase_add_test(tcase, a_manifest_in_another_place_goes_aside);
	tcase_add_test(tcase, a_recovery_that_dies_begins_anew);
	tcase_add_test(tcase, the_end_does_not_wait_for_a_recovery);
	return run_suite(suite_of(tcase));
}

/*
 * The library when its daemon is away, stopped, killed or without its memory, and when the process has forked.
 *
 * Runs in one process (NNG aborts in forked children), hence CK_NOFORK.
 */
#include "client/emad.h"
#include "tests/integration/calls.h"
#include "tests/integration/small_model.h"
#include "tests/run_suite.h"

#include <check.h>
#include <signal.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

START_TEST(without_a_daemon_the_error_says_what_to_start)
{
	struct emad_client *none = NULL;
	long long begin_ms = harness_now_ms();

	FAILS(EMAD_EAWAY, emad_client_open("ipc:///tmp/emad-test-nobody/emad.sock", 100, &none));
	ck_assert_ptr_null(none);
	ck_assert_ptr_nonnull(strstr(emad_error(), "/tmp/emad-test-nobody"));
	ck_assert_ptr_nonnull(strstr(emad_error(), "EMAD_SOCKET"));
	ck_assert_int_lt(harness_now_ms() - begin_ms, TIMEOUT_MS);
}
END_TEST

START_TEST(a_trainer_whose_model_was_removed_registers_again)
{
	static struct model model;
	struct emad_trainer *trainer = trainer_of("removed", &halves_options);
	struct emad_trainer_info info;
	struct emad_view *view;

	push_value(trainer, 1, 1, EMAD_STARTED);
	OK(emad_remove(client, "removed", -1, NULL));
	push_value(trainer, 2, 5, EMAD_STARTED);
	OK(emad_trainer_info(trainer, &info));
	ck_assert_uint_eq(info.restart_count, 1);
	ck_assert_uint_eq(info.lost_count, 0);

	for (uint64_t step = 3; step <= 4; step++) {
		OK(emad_remove(client, "removed", -1, NULL));
		model_fill(&model, 6);
		if (step == 3)
			OK(emad_push_begin(trainer, step, model.data));
		else
			OK(emad_push_copy(trainer, step, model.data, TIMEOUT_MS));
		OK(emad_fence(trainer, TIMEOUT_MS));
		model_fill(&model, 0);
		OK(emad_flush(trainer, TIMEOUT_MS, NULL));
		OK(emad_view_open(client, "removed", NULL, step, -1, &view));
		view_holds(view, 6, 6);
		emad_view_close(view);
	}
	emad_trainer_close(trainer);
}
END_TEST

/* Tries the library in a forked child. Returns the number of the first promise that is broken, or 0. */
static int child_check(struct emad_trainer *trainer, struct emad_view *view)
{
	static struct model model;
	struct emad_client *own;
	struct emad_daemon daemon;

	model_fill(&model, 1);
	if (emad_hello(client, 100, &daemon) != EMAD_EFORKED || strlen(emad_error()) < 10)
		return 1;
	if (emad_push(trainer, 9, model.data, 0, 100, NULL) != EMAD_EFORKED)
		return 2;
	if (emad_push_begin(trainer, 9, model.data) != EMAD_EFORKED || emad_fence(trainer, 100) != EMAD_EFORKED)
		return 3;
	if (emad_view_check(view) != EMAD_EFORKED)
		return 4;
	if (emad_client_open(shared.url, 100, &own) != EMAD_EFORKED)
		return 5;
	emad_view_close(view);
	emad_trainer_close(trainer);
	emad_client_close(client);
	return 0;
}

START_TEST(a_forked_child_is_refused_and_the_parent_goes_on)
{
	struct emad_trainer *trainer = trainer_of("fork", &halves_options);
	struct emad_view *view;
	int status;
	pid_t child;

	push_value(trainer, 1, 1, EMAD_STARTED);
	OK(emad_view_open(client, "fork", NULL, 1, -1, &view));
	child = fork();
	ck_assert_int_ge(child, 0);
	if (child == 0)
		_exit(child_check(trainer, view));
	ck_assert_int_eq(waitpid(child, &status, 0), child);
	ck_assert_int_eq(status, 0);
	view_holds(view, 1, 1);
	push_value(trainer, 2, 1, EMAD_APPLIED);
	emad_view_close(view);
	emad_trainer_close(trainer);
}
END_TEST

START_TEST(calls_end_in_time_when_the_daemon_hangs)
{
	struct emad_trainer *trainer = trainer_of("hang", &halves_options);
	struct emad_daemon daemon;
	struct emad_client *other;
	static struct model model;
	struct emad_trainer_info info;
	struct emad_view *view;
	int patience_ms = 200;
	long long begin_ms;

	push_value(trainer, 1, 1, EMAD_STARTED);
	process_stand_still(shared.pid);
	begin_ms = harness_now_ms();
	model_fill(&model, 2);
	FAILS(EMAD_ETIMEOUT, emad_hello(client, 200, &daemon));
	/* The kernel takes the connection for the stopped daemon. On a busy machine that may need more time. */
	do
		FAILS(EMAD_ETIMEOUT, emad_client_open(shared.url, patience_ms, &other));
	while (!strstr(emad_error(), "it may be stopped") && (patience_ms *= 10) < TIMEOUT_MS);
	ck_assert_ptr_nonnull(strstr(emad_error(), "it may be stopped"));
	FAILS(EMAD_ETIMEOUT, emad_view_open(client, "hang", NULL, 0, 200, &view));
	FAILS(EMAD_ETIMEOUT, emad_push(trainer, 2, model.data, 0, 200, NULL));
	ck_assert_int_lt(harness_now_ms() - begin_ms, TIMEOUT_MS);
	ck_assert_int_eq(kill(shared.pid, SIGCONT), 0);
	OK(emad_trainer_info(trainer, &info));
	ck_assert_uint_eq(info.lost_count, 1);
	/* The daemon may have read the lost push of step 2 after all. Either way step 3 is averaged exactly. */
	push_value(trainer, 3, 3, EMAD_APPLIED);
	emad_trainer_close(trainer);
}
END_TEST

/* Pushes until the connection is back. */
static void push_until_back(struct emad_trainer *trainer, uint64_t step, const void *const *data)
{
	long long deadline_ms = harness_now_ms() + TIMEOUT_MS;
	int code;

	do {
		code = emad_push(trainer, step, data, EMAD_PUSH_WAIT, TIMEOUT_MS, NULL);
		if (code)
			usleep(20000);
	} while (code == EMAD_EAWAY && harness_now_ms() < deadline_ms);
	OK(code);
}

START_TEST(a_trainer_goes_on_by_itself_when_the_daemon_comes_back)
{
	struct harness own;
	struct emad_client *other;
	struct emad_trainer *trainer;
	struct emad_trainer_info info;
	struct emad_daemon before, after;
	struct emad_view *view;
	static struct model model;
	long long begin_ms;

	harness_open(&own, NULL);
	OK(emad_client_open(own.url, TIMEOUT_MS, &other));
	OK(emad_trainer_open(other, "restart", tensors, TENSOR_COUNT, &halves_options, &trainer));
	push_value(trainer, 1, 2, EMAD_STARTED);
	OK(emad_hello(other, -1, &before));
	harness_kill(&own);

	model_fill(&model, 2);
	begin_ms = harness_now_ms();
	FAILS(EMAD_EAWAY, emad_push(trainer, 2, model.data, 0, TIMEOUT_MS, NULL));
	OK(emad_push_begin(trainer, 3, model.data));
	FAILS(EMAD_EAWAY, emad_fence(trainer, TIMEOUT_MS));
	OK(emad_fence(trainer, TIMEOUT_MS));
	FAILS(EMAD_EAWAY, emad_flush(trainer, TIMEOUT_MS, NULL));
	FAILS(EMAD_EAWAY, emad_view_open(other, "restart", NULL, 0, TIMEOUT_MS, &view));
	FAILS(EMAD_EAWAY, emad_hello(other, TIMEOUT_MS, &after));
	ck_assert_int_lt(harness_now_ms() - begin_ms, TIMEOUT_MS);
	OK(emad_trainer_info(trainer, &info));
	ck_assert_uint_eq(info.lost_count, 2);

	harness_start(&own);
	push_until_back(trainer, 4, model.data);
	OK(emad_hello(other, -1, &after));
	ck_assert_uint_ne(before.instance, after.instance);
	OK(emad_trainer_info(trainer, &info));
	ck_assert_uint_le(info.restart_count, 1); /* 0 when the daemon came back with its memory */
	OK(emad_view_open(other, "restart", NULL, 4, TIMEOUT_MS, &view));
	view_holds(view, 2, 2);
	emad_view_close(view);
	emad_trainer_close(trainer);
	emad_client_close(other);
	harness_finish(&own);
}
END_TEST

START_TEST(a_trainer_gets_its_own_average_back_when_another_one_is_on_disk)
{
	struct emad_trainer_options never = halves_options;
	struct emad_trainer_info info;
	struct emad_trainer *trainer;
	struct emad_client *other;
	static struct model model;
	struct emad_view *view;
	struct harness own;

	harness_open(&own, NULL);
	OK(emad_client_open(own.url, TIMEOUT_MS, &other));
	OK(emad_trainer_open(other, "again", tensors, TENSOR_COUNT, &halves_options, &trainer));
	push_value(trainer, 40, 100, EMAD_STARTED);
	emad_trainer_close(trainer);
	OK(emad_checkpoint(other, "again", TIMEOUT_MS, NULL));
	never.resume = EMAD_RESUME_NEVER;
	OK(emad_trainer_open(other, "again", tensors, TENSOR_COUNT, &never, &trainer));
	push_value(trainer, 1, 2, EMAD_STARTED);

	harness_kill(&own);
	harness_start(&own);
	model_fill(&model, 2);
	push_until_back(trainer, 2, model.data);
	push_until_back(trainer, 3, model.data);
	OK(emad_trainer_info(trainer, &info));
	ck_assert_int_eq(info.resumed, 0);
	ck_assert_uint_eq(info.restart_count, 1);
	ck_assert_ptr_nonnull(strstr(info.report, "the daemon has lost this EMA"));
	OK(emad_view_open(other, "again", NULL, 3, TIMEOUT_MS, &view));
	view_holds(view, 2, 2);
	emad_view_close(view);
	emad_trainer_close(trainer);
	emad_client_close(other);
	harness_finish(&own);
}
END_TEST

START_TEST(rewind_goes_back_to_before_the_step_that_is_pushed_first)
{
	struct emad_trainer_options back = halves_options;
	struct emad_trainer *trainer = trainer_of("back", &halves_options);
	struct emad_trainer_info info;

	push_value(trainer, 38, 1, EMAD_STARTED);
	push_value(trainer, 39, 1, EMAD_APPLIED);
	push_value(trainer, 40, 1, EMAD_APPLIED);
	emad_trainer_close(trainer);

	back.start_step = 20;
	trainer = trainer_of("back", &back);
	OK(emad_trainer_info(trainer, &info));
	ck_assert_ptr_nonnull(strstr(info.report, "step 20, but the EMA is already at step 40"));
	emad_trainer_close(trainer);

	back.start_step = 0;
	back.rewind = EMAD_REWIND_BACK;
	trainer = trainer_of("back", &back);
	push_value(trainer, 40, 1, EMAD_APPLIED);
	OK(emad_trainer_info(trainer, &info));
	ck_assert_uint_eq(info.last_step, 39);
	push_value(trainer, 41, 1, EMAD_APPLIED);
	emad_trainer_close(trainer);
}
END_TEST

int main(void)
{
	TCase *cases = tcase_create("outages");

	tcase_add_unchecked_fixture(cases, shared_open, shared_close);
	tcase_add_test(cases, without_a_daemon_the_error_says_what_to_start);
	tcase_add_test(cases, a_trainer_whose_model_was_removed_registers_again);
	tcase_add_test(cases, a_forked_child_is_refused_and_the_parent_goes_on);
	tcase_add_test(cases, calls_end_in_time_when_the_daemon_hangs);
	tcase_add_test(cases, a_trainer_goes_on_by_itself_when_the_daemon_comes_back);
	tcase_add_test(cases, a_trainer_gets_its_own_average_back_when_another_one_is_on_disk);
	tcase_add_test(cases, rewind_goes_back_to_before_the_step_that_is_pushed_first);
	return run_suite_as(suite_of(cases), CK_NOFORK);
}

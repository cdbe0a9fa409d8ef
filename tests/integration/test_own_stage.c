/*
 * Stages that the program fills itself, as an accelerator does, against a real daemon that comes and goes.
 *
 * Runs in one process (NNG aborts in forked children), hence CK_NOFORK.
 */
#include "client/emad.h"
#include "tests/integration/calls.h"
#include "tests/integration/process.h"
#include "tests/integration/staged_model.h"
#include "tests/run_suite.h"

#include <check.h>
#include <fcntl.h>
#include <pthread.h>
#include <signal.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

static struct harness harness;
static struct emad_client *client;
static struct emad_trainer *trainer;
static struct emad_stages stages;

static void stage_fill(uint32_t stage, double value)
{
	staged_model_fill(stages.memory + stage * stages.stride, value);
}

static void average_is(double value)
{
	(void)staged_model_holds(client, trainer, "filled", value);
}

static void begin(void)
{
	harness_open(&harness, NULL);
	OK(emad_client_open(harness.url, TIMEOUT_MS, &client));
	trainer = staged_model_train(client, "filled", EMAD_TENSOR_DEVICE);
	OK(emad_stages_map(trainer, &stages));
}

static void end(void)
{
	emad_trainer_close(trainer);
	emad_stages_unmap(&stages);
	emad_client_close(client);
	harness_close(&harness);
}

START_TEST(two_stages_are_filled_at_once_and_pushed_where_they_lie)
{
	uint32_t first, second, none;

	OK(emad_stage_take(trainer, &stages, 0, &first));
	OK(emad_stage_take(trainer, &stages, 0, &second));
	ck_assert_uint_ne(first, second);
	FAILS(EMAD_EBUSY, emad_stage_take(trainer, &stages, TIMEOUT_MS, &none));
	stage_fill(second, 7);
	stage_fill(first, 5);
	OK(emad_stage_push(trainer, 1, &stages, first, TIMEOUT_MS, NULL));
	average_is(5);
	OK(emad_stage_push(trainer, 2, &stages, second, TIMEOUT_MS, NULL));
	average_is(7);
	FAILS(EMAD_EARGUMENT, emad_stage_push(trainer, 3, &stages, second, TIMEOUT_MS, NULL));
	FAILS(EMAD_EARGUMENT, emad_stage_push(trainer, 3, &stages, stages.count, TIMEOUT_MS, NULL));
}
END_TEST

START_TEST(nobody_else_writes_to_a_stage_that_is_taken)
{
	static double wide[WIDTH];
	static float narrow[WIDTH];
	const void *data[] = {narrow, wide};
	uint32_t first, second;

	for (int i = 0; i < WIDTH; i++)
		wide[i] = i;
	OK(emad_stage_take(trainer, &stages, 0, &first));
	OK(emad_push(trainer, 1, data, EMAD_PUSH_WAIT, TIMEOUT_MS, NULL));
	OK(emad_stage_take(trainer, &stages, 0, &second));
	FAILS(EMAD_EBUSY, emad_push(trainer, 2, data, 0, TIMEOUT_MS, NULL));
	OK(emad_stage_return(trainer, &stages, second));
	OK(emad_push(trainer, 2, data, 0, TIMEOUT_MS, NULL));
	average_is(0);
	stage_fill(first, 3);
	OK(emad_stage_push(trainer, 3, &stages, first, TIMEOUT_MS, NULL));
	average_is(3);
}
END_TEST

START_TEST(what_lies_in_a_stage_that_the_daemon_lost_is_pushed_all_the_same)
{
	uint32_t stage;

	OK(emad_stage_take(trainer, &stages, 0, &stage));
	harness_kill(&harness);
	stage_fill(stage, 11);
	harness_start(&harness);
	OK(emad_stage_push(trainer, 1, &stages, stage, TIMEOUT_MS, NULL));
	average_is(11);
	FAILS(EMAD_EREVOKED, emad_stage_take(trainer, &stages, 0, &stage));
	emad_stages_unmap(&stages);
	OK(emad_stages_map(trainer, &stages));
	OK(emad_stage_take(trainer, &stages, TIMEOUT_MS, &stage));
	stage_fill(stage, 13);
	OK(emad_stage_push(trainer, 2, &stages, stage, TIMEOUT_MS, NULL));
	average_is(13);
}
END_TEST

/* What another thread fills a stage with. The daemon must not hear of the stage before that is done. */
struct device {
	pthread_mutex_t lock;
	uint32_t stage;
	double value;
	int is_broken;
};

static int device_fill(void *context)
{
	struct device *device = context;

	pthread_mutex_lock(&device->lock);
	stage_fill(device->stage, device->value);
	pthread_mutex_unlock(&device->lock);
	return device->is_broken;
}

START_TEST(two_stages_are_pushed_while_a_device_still_fills_them)
{
	struct device devices[2] = {{.lock = PTHREAD_MUTEX_INITIALIZER, .value = 5}, {.lock = PTHREAD_MUTEX_INITIALIZER, .value = 7}};
	uint32_t none;

	for (uint64_t i = 0; i < 2; i++) {
		pthread_mutex_lock(&devices[i].lock);
		OK(emad_stage_take(trainer, &stages, 0, &devices[i].stage));
		OK(emad_stage_push_begin(trainer, i + 1, &stages, devices[i].stage, device_fill, &devices[i]));
		OK(emad_fence(trainer, 0)); /* returns at once, because nothing is copied from the caller's memory */
	}
	FAILS(EMAD_EBUSY, emad_stage_take(trainer, &stages, 0, &none));
	FAILS(EMAD_ETIMEOUT, emad_settle(trainer, 0));
	pthread_mutex_unlock(&devices[0].lock);
	pthread_mutex_unlock(&devices[1].lock);
	average_is(7);
}
END_TEST

START_TEST(a_stage_that_a_device_failed_to_fill_is_left_out)
{
	struct device device = {.lock = PTHREAD_MUTEX_INITIALIZER, .value = 5, .is_broken = 1};

	for (uint64_t step = 1; step <= 2; step++) {
		OK(emad_stage_take(trainer, &stages, TIMEOUT_MS, &device.stage));
		OK(emad_stage_push_begin(trainer, step, &stages, device.stage, device_fill, &device));
		OK(emad_settle(trainer, TIMEOUT_MS));
		ck_assert_int_eq(emad_fence(trainer, TIMEOUT_MS), device.is_broken ? EMAD_EREFUSED : 0);
		device.is_broken = 0;
	}
	average_is(5);
}
END_TEST

START_TEST(a_caller_that_polls_hears_of_a_stall_as_soon_as_the_push_has_failed)
{
	struct device device = {.lock = PTHREAD_MUTEX_INITIALIZER, .value = 5};
	struct emad_client *hasty;
	struct emad_trainer *polling;
	struct emad_stages own;
	uint32_t other;
	int code;

	OK(emad_client_open(harness.url, 3000, &hasty));
	polling = staged_model_train(hasty, "polled", EMAD_TENSOR_DEVICE);
	OK(emad_stages_map(polling, &own));
	OK(emad_stage_take(polling, &own, 0, &device.stage));
	OK(emad_stage_take(polling, &own, 0, &other)); /* so the next push would have to ask for a stage */
	process_stand_still(harness.pid);
	OK(emad_stage_push_begin(polling, 1, &own, device.stage, device_fill, &device));
	do
		code = emad_settle(polling, 50);
	while (code == EMAD_ETIMEOUT);
	kill(harness.pid, SIGCONT);
	ck_assert_int_eq(code, EMAD_EBUSY);
	emad_trainer_close(polling);
	emad_stages_unmap(&own);
	emad_client_close(hasty);
}
END_TEST

START_TEST(what_a_device_fills_is_pushed_although_the_daemon_has_lost_the_stage)
{
	struct device device = {.lock = PTHREAD_MUTEX_INITIALIZER, .value = 11};

	pthread_mutex_lock(&device.lock);
	OK(emad_stage_take(trainer, &stages, 0, &device.stage));
	OK(emad_stage_push_begin(trainer, 1, &stages, device.stage, device_fill, &device));
	harness_kill(&harness);
	harness_start(&harness);
	pthread_mutex_unlock(&device.lock);
	average_is(11);
	FAILS(EMAD_EREVOKED, emad_stage_take(trainer, &stages, 0, &device.stage));
}
END_TEST

/* A swap on a CPU maps the stages for each validation. */
START_TEST(a_new_mapping_has_its_pages_and_can_have_huge_ones)
{
	const uint64_t page_bytes = (uint64_t)getpagesize(), last = (uintptr_t)stages.memory + stages.stage_bytes - 1;
	const int pagemap = open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC);
	uint64_t entry = 0;
	const bool is_known = pread(pagemap, &entry, sizeof(entry), (off_t)(last / page_bytes * sizeof(entry))) > 0;

	close(pagemap);
	ck_assert_uint_eq((uintptr_t)stages.memory % (2u << 20), 4096);
	if (is_known && madvise(stages.memory, page_bytes, MADV_POPULATE_READ) == 0)
		ck_assert_msg(entry >> 63, "the stage's last page is not mapped");
}
END_TEST

int main(void)
{
	TCase *cases = tcase_create("own stages");

	tcase_add_checked_fixture(cases, begin, end);
	tcase_add_test(cases, two_stages_are_filled_at_once_and_pushed_where_they_lie);
	tcase_add_test(cases, nobody_else_writes_to_a_stage_that_is_taken);
	tcase_add_test(cases, what_lies_in_a_stage_that_the_daemon_lost_is_pushed_all_the_same);
	tcase_add_test(cases, two_stages_are_pushed_while_a_device_still_fills_them);
	tcase_add_test(cases, a_stage_that_a_device_failed_to_fill_is_left_out);
	tcase_add_test(cases, a_caller_that_polls_hears_of_a_stall_as_soon_as_the_push_has_failed);
	tcase_add_test(cases, what_a_device_fills_is_pushed_although_the_daemon_has_lost_the_stage);
	tcase_add_test(cases, a_new_mapping_has_its_pages_and_can_have_huge_ones);
	return run_suite_as(suite_of(cases), CK_NOFORK);
}

/*
 * Work queues: work that hangs holds up neither other work nor the end, and work of one key stays in order.
 */
#include "daemon/io/common/work_queue.h"
#include "tests/run_suite.h"

#include <check.h>
#include <semaphore.h>
#include <stdlib.h>

struct job {
	struct work work;
	int number;
	sem_t *waits_for; /* NULL: it returns at once */
};

static struct work_queue *queue;
static sem_t woken, gate, dropped;
static int done_count, done_numbers[128];

static void wake(void *context)
{
	sem_post(context);
}

static void job_run(void *context, struct work *work)
{
	const struct job *job = WORK_OWNER(work, struct job);

	(void)context;
	if (job->waits_for)
		sem_wait(job->waits_for);
}

static void job_done(void *context, struct work *work)
{
	struct job *job = WORK_OWNER(work, struct job);

	ck_assert_ptr_eq(context, &done_count);
	done_numbers[done_count++] = job->number;
	free(job);
}

static void job_drop(void *context, struct work *work)
{
	free(WORK_OWNER(work, struct job));
	sem_post(context);
}

static void submit_as(int number, struct work work, sem_t *waits_for)
{
	struct job *job = malloc(sizeof *job);

	ck_assert_ptr_nonnull(job);
	*job = (struct job){.work = work, .number = number, .waits_for = waits_for};
	job->work.done = job_done;
	job->work.drop = job_drop;
	work_queue_submit(queue, &job->work);
}

static void submit(int number, const char *key, bool is_bulk, sem_t *waits_for)
{
	submit_as(number, (struct work){.run = job_run, .key = key, .is_bulk = is_bulk}, waits_for);
}

static void wait_done(int count)
{
	while (done_count < count) {
		sem_wait(&woken);
		work_queue_poll(queue, &done_count);
	}
	ck_assert_int_eq(done_count, count);
}

static void start(bool has_resident)
{
	const struct work_queue_options options = {
		.name = has_resident ? "resident" : NULL,
		.helper_name = "helper",
		.helper_count_max = WORK_QUEUE_HELPER_COUNT_MAX,
		.context = &dropped,
		.wake = wake,
		.wake_context = &woken,
	};

	done_count = 0;
	ck_assert_int_eq(sem_init(&woken, 0, 0) | sem_init(&gate, 0, 0) | sem_init(&dropped, 0, 0), 0);
	ck_assert_int_eq(work_queue_start(&options, &queue), 0);
}

START_TEST(work_overtakes_work_that_hangs)
{
	start(_i);
	submit(0, NULL, false, &gate);
	for (int i = 0; i < 100; i++)
		submit(1, NULL, false, NULL);
	wait_done(100);
	sem_post(&gate);
	wait_done(101);
	ck_assert(work_queue_stop(queue, UINT32_MAX));
}
END_TEST

START_TEST(more_work_than_threads_takes_turns)
{
	start(_i);
	for (int i = 0; i < 3 * WORK_QUEUE_HELPER_COUNT_MAX; i++)
		submit(i, NULL, false, &gate);
	for (int i = 0; i < 3 * WORK_QUEUE_HELPER_COUNT_MAX; i++)
		sem_post(&gate);
	wait_done(3 * WORK_QUEUE_HELPER_COUNT_MAX);
	ck_assert(work_queue_stop(queue, UINT32_MAX));
}
END_TEST

START_TEST(work_of_one_key_runs_in_order)
{
	start(true);
	for (int i = 0; i < 100; i++)
		submit(i, "a", i % 3 == 0, NULL);
	wait_done(100);
	for (int i = 0; i < 100; i++)
		ck_assert_int_eq(done_numbers[i], i);
	ck_assert(work_queue_stop(queue, UINT32_MAX));
}
END_TEST

START_TEST(bulk_work_gets_a_helper_only_for_what_follows_it_or_when_hastened)
{
	start(true);
	submit(0, "a", true, &gate);
	submit(1, "b", true, NULL);
	submit(2, "c", true, NULL);
	submit(3, "c", false, NULL);
	wait_done(2);
	ck_assert_int_eq(done_numbers[0], 2);
	ck_assert_int_eq(done_numbers[1], 3);
	work_queue_hasten(queue);
	wait_done(3);
	ck_assert_int_eq(done_numbers[2], 1);
	sem_post(&gate);
	wait_done(4);
	ck_assert(work_queue_stop(queue, UINT32_MAX));
}
END_TEST

static void yielding_run(void *context, struct work *work)
{
	job_run(context, work);
	(void)work_queue_yield(queue, work);
}

static void begun_run(void *context, struct work *work)
{
	sem_post(context);
	job_run(context, work);
}

START_TEST(urgent_work_overtakes_at_a_yield_unless_another_thread_has_its_key)
{
	static const int order[] = {3, 5, 0, 2, 1, 4};
	sem_t other_gate;

	start(true);
	ck_assert_int_eq(sem_init(&other_gate, 0, 0), 0);
	submit_as(0, (struct work){.run = yielding_run, .key = "a", .is_bulk = true}, &gate);
	submit_as(1, (struct work){.run = begun_run, .key = "b"}, &other_gate);
	sem_wait(&dropped);
	submit(2, "a", true, NULL);
	for (int i = 0; i < 3; i++) {
		const char *const keys[] = {"a", "b", "c"};
		const struct work urgent = {.run = job_run, .key = keys[i], .is_bulk = true, .is_urgent = true};

		submit_as(3 + i, urgent, NULL);
	}
	sem_post(&gate);
	wait_done(4);
	sem_post(&other_gate);
	wait_done(6);
	ck_assert_mem_eq(done_numbers, order, sizeof order);
	ck_assert(work_queue_stop(queue, UINT32_MAX));
}
END_TEST

START_TEST(the_end_leaves_behind_what_hangs)
{
	const int count = WORK_QUEUE_HELPER_COUNT_MAX + 5;

	start(_i);
	for (int i = 0; i < count; i++)
		submit(i, NULL, false, &gate);
	ck_assert(!work_queue_stop(queue, 0));
	/* Each is freed once, when those that run have returned. */
	for (int i = 0; i < count; i++)
		sem_post(&gate);
	for (int i = 0; i < count; i++)
		sem_wait(&dropped);
	ck_assert_int_eq(done_count, 0);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("work queue");

	tcase_add_loop_test(tcase, work_overtakes_work_that_hangs, 0, 2);
	tcase_add_loop_test(tcase, more_work_than_threads_takes_turns, 0, 2);
	tcase_add_test(tcase, work_of_one_key_runs_in_order);
	tcase_add_test(tcase, bulk_work_gets_a_helper_only_for_what_follows_it_or_when_hastened);
	tcase_add_test(tcase, urgent_work_overtakes_at_a_yield_unless_another_thread_has_its_key);
	tcase_add_loop_test(tcase, the_end_leaves_behind_what_hangs, 0, 2);
	return run_suite(suite_of(tcase));
}

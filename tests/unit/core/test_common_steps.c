/*
 * Daemons that never hear of each other always have a step in common on disk: trainings whose pace changes without warning, daemons
 * that see each step at different times, slow disks, and a power failure at every moment.
 */
#include "daemon/core/store/common_steps.h"
#include "tests/run_suite.h"
#include "tests/unit/sweep.h"

#include <check.h>
#include <inttypes.h>
#include <string.h>

enum {
	INTERVAL_MS = 600000,
	LATE_MS_MAX = INTERVAL_MS / 16, /* from a step until the last daemon has it */
	WRITE_MS_MAX = INTERVAL_MS / 8,
	KEEP = 2,
	NODES_MAX = 4,
	STEPS = 20000,
	GENERATIONS_MAX = 16,
};

static struct node {
	struct common_steps steps;
	uint64_t next; /* index of the step that comes next */
	uint64_t comes_ms, late_ms;
	uint64_t disk[GENERATIONS_MAX]; /* steps, in the order in which they were written */
	uint32_t disk_count;
	uint64_t keep_count, writing, written_ms; /* written_ms UINT64_MAX: nothing is being written */
	uint64_t common_ms[2]; /* when the last two common steps were written; 0: not yet */
} nodes[NODES_MAX];

static uint64_t step_ms[STEPS]; /* when the training makes each step */
static uint64_t first_step;

/* From a thousand steps a second to one in three intervals, for up to ten intervals each. */
static void pace_choose(void)
{
	uint64_t now_ms = 1, until_ms = 0, gap_us = 0, rest_us = 0;

	first_step = sweep_chance(1 << 20);
	for (uint32_t i = 0; i < STEPS; i++) {
		if (now_ms >= until_ms) {
			until_ms = now_ms + sweep_chance(10 * (uint64_t)INTERVAL_MS);
			gap_us = UINT64_C(1000) << sweep_chance(21);
		}
		rest_us += gap_us / 2 + sweep_chance(gap_us);
		now_ms += rest_us / 1000;
		rest_us %= 1000;
		step_ms[i] = now_ms;
	}
}

static void step_await(struct node *node)
{
	uint64_t comes_ms;

	if (sweep_chance(50) == 0)
		node->late_ms = sweep_chance(LATE_MS_MAX);
	if (node->next == STEPS) {
		node->comes_ms = UINT64_MAX;
		return;
	}
	comes_ms = step_ms[node->next] + node->late_ms;
	node->comes_ms = comes_ms > node->comes_ms ? comes_ms : node->comes_ms;
}

/* What checkpoint.c does. */
static void settle(struct node *node, uint64_t now_ms)
{
	struct common_steps *steps = &node->steps;

	if (node->written_ms != UINT64_MAX || (node->disk_count > 0 && node->disk[node->disk_count - 1] == steps->step) ||
	    common_steps_due_ms(steps, INTERVAL_MS) > now_ms)
		return;
	node->keep_count = common_steps_write(steps, true, KEEP);
	node->writing = steps->step;
	node->written_ms = now_ms + sweep_chance(sweep_chance(4) == 0 ? WRITE_MS_MAX : WRITE_MS_MAX / 8);
}

static void step_take(struct node *node)
{
	const uint64_t now_ms = node->comes_ms;

	if (node->steps.since_ms == 0 && node->disk_count == 0)
		common_steps_begin(&node->steps, now_ms);
	common_steps_note(&node->steps, first_step + node->next, now_ms, INTERVAL_MS, 0);
	node->next++;
	settle(node, now_ms);
	step_await(node);
}

static void generation_take(struct node *node)
{
	const uint64_t now_ms = node->written_ms;
	uint32_t gone;

	ck_assert_uint_lt(node->disk_count, GENERATIONS_MAX);
	node->disk[node->disk_count++] = node->writing;
	if (node->steps.writes_common) {
		node->common_ms[0] = node->common_ms[1];
		node->common_ms[1] = now_ms;
	}
	common_steps_written(&node->steps);
	gone = node->disk_count > node->keep_count ? node->disk_count - (uint32_t)node->keep_count : 0;
	node->disk_count -= gone;
	memmove(node->disk, node->disk + gone, node->disk_count * sizeof *node->disk);
	node->written_ms = UINT64_MAX;
	settle(node, now_ms);
}

static bool has(const struct node *node, uint64_t step)
{
	for (uint32_t i = 0; i < node->disk_count; i++)
		if (node->disk[i] == step)
			return true;
	return false;
}

static bool have_common_step(uint32_t node_count)
{
	for (uint32_t i = 0; i < nodes[0].disk_count; i++) {
		bool all = true;

		for (uint32_t n = 1; n < node_count; n++)
			all = all && has(&nodes[n], nodes[0].disk[i]);
		if (all)
			return true;
	}
	return false;
}

/* The time of a node's next event: a step comes, its checkpoint is written, or no step has come for an interval. */
static uint64_t next_ms(const struct node *node)
{
	uint64_t due_ms = UINT64_MAX;

	if (node->written_ms == UINT64_MAX && node->steps.since_ms > 0 && !has(node, node->steps.step))
		due_ms = common_steps_due_ms(&node->steps, INTERVAL_MS);
	if (node->written_ms < due_ms)
		due_ms = node->written_ms;
	return node->comes_ms < due_ms ? node->comes_ms : due_ms;
}

/* crash_ms: when a daemon dies, whose memory the next one has; 0: none does. */
static void train(uint32_t node_count, uint64_t crash_ms, uint64_t seed)
{
	uint64_t safe_ms = 1; /* behind two common steps since then there is always one that all have */

	memset(nodes, 0, sizeof nodes);
	pace_choose();
	for (uint32_t n = 0; n < node_count; n++) {
		nodes[n].written_ms = UINT64_MAX;
		step_await(&nodes[n]);
	}
	for (;;) {
		struct node *node = &nodes[0];
		bool is_safe = true;
		uint64_t now_ms;

		for (uint32_t n = 1; n < node_count; n++)
			if (next_ms(&nodes[n]) < next_ms(node))
				node = &nodes[n];
		now_ms = next_ms(node);
		if (node->comes_ms == UINT64_MAX)
			return;
		if (crash_ms > 0 && now_ms >= crash_ms) {
			node->steps = (struct common_steps){ .step = 0 };
			node->written_ms = UINT64_MAX;
			safe_ms = now_ms + INTERVAL_MS;
			crash_ms = 0;
		} else if (now_ms == node->written_ms) {
			generation_take(node);
		} else if (now_ms == node->comes_ms) {
			step_take(node);
		} else {
			settle(node, now_ms);
		}
		for (uint32_t n = 0; n < node_count; n++)
			is_safe = is_safe && nodes[n].common_ms[0] >= safe_ms;
		ck_assert_msg(!is_safe || have_common_step(node_count), "seed %" PRIu64 ": no common step at %" PRIu64 " ms", seed, now_ms);
	}
}

START_TEST(daemons_always_have_a_step_in_common)
{
	const uint64_t seed = sweep_seed();

	for (uint64_t i = 0; i < 40 * sweep_rounds(); i++)
		train(2 + (uint32_t)sweep_chance(NODES_MAX - 1), 0, seed);
}
END_TEST

START_TEST(they_have_one_again_after_a_daemon_has_died)
{
	const uint64_t seed = sweep_seed();

	for (uint64_t i = 0; i < 40 * sweep_rounds(); i++)
		train(2, 1 + sweep_chance(20 * (uint64_t)INTERVAL_MS), seed);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("common_steps");

	tcase_add_test(tcase, daemons_always_have_a_step_in_common);
	tcase_add_test(tcase, they_have_one_again_after_a_daemon_has_died);
	return run_suite(suite_of(tcase));
}

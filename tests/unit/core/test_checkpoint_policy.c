/*
 * What is written, and when: a table of checkpoint_decide.
 */
#include "daemon/core/store/checkpoint_policy.h"

#include <check.h>

#include "tests/run_suite.h"

#define NEVER UINT64_MAX

/* Version 5 is on disk since 1000 ms. */
#define DISK(...)                                                                                                      \
	{                                                                                                              \
		.owns = true, .version = 5, .file_count = 1, .since_ms = 1000, __VA_ARGS__                             \
	}
#define ASKED(purpose) .asked[CHECKPOINT_FOR_##purpose] = 1
#define MEMORY(newest, ...)                                                                                            \
	{                                                                                                              \
		.now_ms = 2000, .interval_ms = 60000, .version = newest, .has_same_files = true, __VA_ARGS__           \
	}
#define SHARDED .is_sharded = true, .former_version = 7
#define WRITES(what, when, ...)                                                                                        \
	{                                                                                                              \
		CHECKPOINT_##what, when, .awaits_update = false, __VA_ARGS__                                           \
	}
#define DEFERS(what)                                                                                                   \
	{                                                                                                              \
		CHECKPOINT_##what, NEVER, .awaits_update = true                                                        \
	}

static const struct row {
	const char *name;
	struct checkpoint checkpoint;
	struct checkpoint_input input;
	struct checkpoint_decision expected;
} rows[] = {
	/* clang-format off */
	{ "no version", { ASKED(REQUEST) }, MEMORY(0, .revision = 1), WRITES(NOTHING, NEVER) },
	{ "nothing new", DISK(ASKED(REQUEST)), MEMORY(5, .is_stopping = true), WRITES(NOTHING, NEVER) },
	{ "the interval", DISK(), MEMORY(8), WRITES(NEWEST, 61000) },
	{ "no interval", DISK(), { .version = 8 }, WRITES(NEWEST, NEVER) },
	{ "an endless interval", DISK(), { .version = 8, .interval_ms = NEVER - 1 }, WRITES(NEWEST, NEVER) },
	{ "too few updates", DISK(), MEMORY(8, .update_count = 4), WRITES(NEWEST, 61000) },
	{ "enough updates", DISK(), MEMORY(8, .update_count = 3), WRITES(NEWEST, 0) },
	{ "an interim one postpones none", DISK(.interim_version = 5, .counted_version = 4),
	  MEMORY(8, .update_count = 4), WRITES(NEWEST, 0) },
	{ "a request", DISK(ASKED(REQUEST)), MEMORY(8), WRITES(NEWEST, 0) },
	{ "an answered request", DISK(ASKED(REQUEST), .answered = 1), MEMORY(8), WRITES(NEWEST, 61000) },

	{ "the last snapshots are averaged first", DISK(), MEMORY(8, .phase = TRAINING_ENDING), WRITES(NEWEST, 61000) },
	{ "a finished run", DISK(), MEMORY(8, .phase = TRAINING_FINISHED), WRITES(NEWEST, 0) },
	{ "trainers that stay away", DISK(), MEMORY(8, .phase = TRAINING_UNATTENDED), WRITES(NEWEST, 11000) },
	{ "shutdown", DISK(), MEMORY(8, .is_stopping = true), WRITES(NEWEST, 0) },
	{ "a fork", { .since_ms = 1000 }, MEMORY(8, .is_forking = true), WRITES(NEWEST, 0) },
	{ "a seed at the fork", DISK(), MEMORY(6, .is_at_fork = true), WRITES(NEWEST, 0) },
	{ "metadata at the fork", DISK(), MEMORY(5, .is_at_fork = true, .revision = 1), WRITES(MANIFEST, 61000) },
	{ "a run that replaces another", { .since_ms = 1000 }, MEMORY(1, .is_replacing = true), WRITES(NEWEST, 0) },
	{ "seeds are missing", DISK(ASKED(FLUSH)), MEMORY(8, .is_withheld = true, .is_stopping = true),
	  WRITES(NOTHING, NEVER) },
	{ "the slot is busy", DISK(ASKED(FLUSH)), MEMORY(8, .is_blocked = true), WRITES(NEWEST, NEVER) },

	{ "metadata alone", DISK(ASKED(SCORE)), MEMORY(5, .revision = 1), WRITES(MANIFEST, 0) },
	{ "metadata, and unknown checksums", { .owns = true, .version = 5, ASKED(REQUEST) },
	  { .version = 5, .revision = 1 }, WRITES(NEWEST, 0) },
	{ "a worse score", DISK(ASKED(SCORE)), MEMORY(8), WRITES(NEWEST, 0, .is_interim = true) },
	{ "a score that the newest checkpoint takes", DISK(ASKED(SCORE)), MEMORY(8, SHARDED, .takes_scores = true),
	  WRITES(SCORES, 0) },
	{ "unless it has failed to", DISK(ASKED(BEST), .whole_ticket = 1), MEMORY(8, .takes_scores = true), WRITES(NEWEST, 0) },
	{ "or another is due", DISK(ASKED(SCORE)), MEMORY(8, .takes_scores = true, .update_count = 3), WRITES(NEWEST, 0) },
	{ "a best version, and training has gone on", DISK(ASKED(BEST)), MEMORY(8, .scored_version = 6), WRITES(SCORED, 0) },
	{ "a best shard", DISK(ASKED(BEST)), MEMORY(8, SHARDED, .scored_version = 8), WRITES(NEWEST, 0) },
	{ "an interim one's retry behind a requested one", DISK(.state = CHECKPOINT_FAILED, .retry_ms = 1500, .is_requested = true),
	  MEMORY(8), WRITES(NEWEST, 1500, .is_interim = true) },
	{ "unless a periodic one is due", DISK(.state = CHECKPOINT_FAILED, .retry_ms = 1500, .is_requested = true),
	  MEMORY(8, .update_count = 3), WRITES(NEWEST, 1500) },
	{ "a worse score and a request", DISK(ASKED(REQUEST), .asked[CHECKPOINT_FOR_SCORE] = 2), MEMORY(8),
	  WRITES(NEWEST, 0) },
	{ "a worse score when one is due", DISK(ASKED(SCORE)), MEMORY(8, .update_count = 3), WRITES(NEWEST, 0) },
	{ "a worse score before the first", { .since_ms = 1000, ASKED(SCORE) }, MEMORY(8), WRITES(NEWEST, 0) },

	{ "one is being written", DISK(.state = CHECKPOINT_WRITING, ASKED(FLUSH)), MEMORY(8), WRITES(NEWEST, NEVER) },
	{ "the model is being removed", DISK(.state = CHECKPOINT_REMOVING, ASKED(FLUSH)), MEMORY(8, .is_stopping = true),
	  WRITES(NEWEST, NEVER) },
	{ "a retry waits", DISK(.state = CHECKPOINT_FAILED, .retry_ms = 3000), MEMORY(8), WRITES(NEWEST, 3000) },
	{ "the last checkpoint does not", DISK(.state = CHECKPOINT_FAILED, .retry_ms = 3000),
	  MEMORY(8, .phase = TRAINING_FINISHED), WRITES(NEWEST, 0) },
	{ "its own retry does", DISK(.state = CHECKPOINT_FAILED, .retry_ms = 3000, .was_last = true),
	  MEMORY(8, .phase = TRAINING_FINISHED), WRITES(NEWEST, 3000) },
	{ "but not at shutdown", DISK(.state = CHECKPOINT_FAILED, .retry_ms = 3000), MEMORY(8, .is_stopping = true),
	  WRITES(NEWEST, 0) },
	{ "shutdown tries once", DISK(.state = CHECKPOINT_GAVE_UP), MEMORY(8, .is_stopping = true), WRITES(NEWEST, NEVER) },
	{ "and once more on request", DISK(.state = CHECKPOINT_GAVE_UP, ASKED(REQUEST)), MEMORY(8, .is_stopping = true),
	  WRITES(NEWEST, 0) },

	{ "other profiles", DISK(), MEMORY(8, .change = LAYOUT_OTHER_PROFILES, .update_count = 1), WRITES(NEWEST, NEVER) },
	{ "other profiles, on request", DISK(ASKED(REQUEST)), MEMORY(8, .change = LAYOUT_OTHER_PROFILES), WRITES(NEWEST, 0) },
	{ "other profiles, finished", DISK(), MEMORY(8, .change = LAYOUT_OTHER_PROFILES, .phase = TRAINING_FINISHED),
	  WRITES(NEWEST, 0) },
	{ "other profiles, a retry", DISK(.state = CHECKPOINT_FAILED, .failure_count = 1, .retry_ms = 3000),
	  MEMORY(8, .change = LAYOUT_OTHER_PROFILES), WRITES(NEWEST, 3000) },
	{ "other profiles, metadata", DISK(), MEMORY(5, .change = LAYOUT_OTHER_PROFILES, .revision = 1),
	  WRITES(NOTHING, NEVER) },
	{ "other profiles, metadata on request", DISK(ASKED(REQUEST)), MEMORY(5, .change = LAYOUT_OTHER_PROFILES, .revision = 1),
	  WRITES(MANIFEST, 0) },
	{ "other profiles, metadata of a finished run", DISK(),
	  MEMORY(5, .change = LAYOUT_OTHER_PROFILES, .revision = 1, .phase = TRAINING_FINISHED), WRITES(MANIFEST, 0) },
	{ "other tensors, on request", DISK(ASKED(REQUEST)), MEMORY(8, .change = LAYOUT_OTHER_TENSORS), DEFERS(NEWEST) },
	{ "other tensors, a flush", DISK(ASKED(FLUSH)), MEMORY(5, .change = LAYOUT_OTHER_TENSORS, .revision = 1),
	  WRITES(MANIFEST, 0) },
	{ "other tensors, a fork", { .since_ms = 1000 }, MEMORY(8, .change = LAYOUT_OTHER_TENSORS, .is_forking = true),
	  WRITES(NEWEST, 0) },
	{ "other tensors, shutdown", DISK(), MEMORY(8, .change = LAYOUT_OTHER_TENSORS, .is_stopping = true),
	  { CHECKPOINT_NEWEST, 0, .awaits_update = true } },

	{ "shards wait for a common step", DISK(.steps.since_ms = 1500), MEMORY(8, SHARDED, .update_count = 1),
	  WRITES(NEWEST, 61500) },
	{ "shards write a common step", DISK(.steps.is_due = true), MEMORY(8, SHARDED), WRITES(NEWEST, 0) },
	{ "shards on request", DISK(ASKED(REQUEST)), MEMORY(8, SHARDED), WRITES(FORMER, 0) },
	{ "shards at the end", DISK(), MEMORY(8, SHARDED, .phase = TRAINING_FINISHED), WRITES(FORMER, 0) },
	{ "the newest follows", DISK(.state = CHECKPOINT_NEWEST_FOLLOWS, ASKED(SCORE)), MEMORY(8, SHARDED), WRITES(NEWEST, 0) },
	{ "the former is there", DISK(.former_version = 7, ASKED(REQUEST)), MEMORY(8, SHARDED), WRITES(NEWEST, 0) },
	{ "an update needs its slot", DISK(ASKED(REQUEST)), MEMORY(8, SHARDED, .is_former_old = true), WRITES(NEWEST, 0) },
	{ "no update comes", DISK(), MEMORY(8, SHARDED, .is_former_old = true, .is_stopping = true), WRITES(FORMER, 0) },
	/* clang-format on */
};

START_TEST(decides_as_the_table_says)
{
	const struct row *row = &rows[_i];
	const struct checkpoint_decision decision = checkpoint_decide(&row->checkpoint, &row->input);

	ck_assert_msg(decision.content == row->expected.content, "%s: content %d", row->name, decision.content);
	ck_assert_msg(decision.due_ms == row->expected.due_ms, "%s: due at %lu", row->name,
		      (unsigned long)decision.due_ms);
	ck_assert_msg(decision.is_interim == row->expected.is_interim, "%s: is_interim", row->name);
	ck_assert_msg(decision.awaits_update == row->expected.awaits_update, "%s: awaits_update", row->name);
}
END_TEST

START_TEST(retries_wait_twice_as_long_each_time_up_to_five_minutes)
{
	ck_assert_uint_eq(checkpoint_retry_delay_ms(1, false), 1000);
	ck_assert_uint_eq(checkpoint_retry_delay_ms(3, false), 4000);
	ck_assert_uint_eq(checkpoint_retry_delay_ms(UINT32_MAX, false), 300000);
	ck_assert_uint_eq(checkpoint_retry_delay_ms(UINT32_MAX, true), 8000);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("checkpoint_policy");

	tcase_add_loop_test(tcase, decides_as_the_table_says, 0, sizeof rows / sizeof rows[0]);
	tcase_add_test(tcase, retries_wait_twice_as_long_each_time_up_to_five_minutes);
	return run_suite(suite_of(tcase));
}

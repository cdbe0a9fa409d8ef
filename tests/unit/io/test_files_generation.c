/*
 * Generations on a real disk: what is found after a kill, kept, marked, set aside and listed. On a disk in memory test_generation_faults.c
 * has every call fail, and test_power_cut.c cuts the power at every call.
 */
#include "daemon/io/store/files.h"

#include <check.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/wait.h>
#include <unistd.h>

#include "daemon/core/catalog/average_id.h"
#include "daemon/core/host.h"
#include "proto/wire/layout.h"
#include "tests/directory_remove.h"
#include "tests/run_suite.h"
#include "tests/unit/faulty_files.h"

enum { BYTES = 70000 };

static char root[80], command[400];
static atomic_bool abandons;
static uint8_t images[3][BYTES], target[BYTES];
static uint64_t average_id; /* the latest average; one that lies in its place on disk was given up for it */

static const struct files_place place = {
	.state_dir = root,
	.calls = &faulty_files,
	.abandons = &abandons,
	.space_hint = "; make room",
};

static void setup(void)
{
	strcpy(root, "/tmp/emad-test-generation-XXXXXX");
	ck_assert_ptr_nonnull(mkdtemp(root));
	memset(&fault, 0, sizeof fault);
	average_id = GIVEN_UP_ANY;
	atomic_store(&abandons, false);
	for (int v = 0; v < 3; v++)
		memset(images[v], 'a' + v, BYTES);
}

static void teardown(void)
{
	ck_assert_int_eq(directory_remove(root), 0);
}

/* ---- orders ------------------------------------------------------------------------------------------------------ */

static struct file_order *order_make(enum file_work work, uint64_t version)
{
	struct file_order *order = calloc(1, sizeof *order);

	ck_assert_ptr_nonnull(order);
	order->work = work;
	order->wall_us = 1790000000000000;
	order->average_id = average_id;
	strcpy(order->directory, "run42%net");
	order->generation = (struct generation_name){ 10 * version, version };
	order->keep_count = 2;
	order->count = 1;
	strcpy(order->items[0].profile, "ema");
	order->items[0].byte_count = BYTES;
	return order;
}

static int order_do(struct file_order *order)
{
	int status;

	files_order_do(&place, order);
	status = order->status;
	ck_assert(status == 0 || order->reason.text[0]);
	free(order->text);
	free(order->listing);
	free(order);
	return status;
}

static struct file_order *write_order(uint64_t version, bool starts)
{
	struct file_order *order;

	average_id += starts ? 1 << 16 : 0;
	order = order_make(FILE_CHECKPOINT, version);
	order->starts = starts;
	order->founds = true;
	order->items[0].bytes = images[version % 3];
	order->text = malloc(256 + GENERATION_END_BYTES_MAX);
	ck_assert_ptr_nonnull(order->text);
	order->text_bytes = (size_t)snprintf(
		order->text, 256,
		"{\"format\":1,\"model\":\"run42/net\",\"version\":%lu,\"step\":%lu,\"updates\":%lu,\"published_us\":5,"
		"\"average_id\":%lu,\"tensors\":[]", (unsigned long)version, (unsigned long)(10 * version),
		(unsigned long)(100 * version), (unsigned long)average_id);
	return order;
}

static void write_whole(uint64_t version)
{
	ck_assert_int_eq(order_do(write_order(version, version == 1)), 0);
}

/* The newest version that is found and whose file is as it was written; 0: none; or a failure. */
static int64_t look(void)
{
	struct file_order *order = order_make(FILE_SEEK, UINT64_MAX), *fill;
	int64_t version;
	int status;

	order->step = UINT64_MAX;
	files_order_do(&place, order);
	status = order->status;
	version = order->text ? (int64_t)order->generation.version : 0;
	free(order->text);
	free(order);
	if (status != 0 || version == 0)
		return status;
	fill = order_make(FILE_FILL, (uint64_t)version);
	fill->items[0].target = target;
	fill->items[0].checksum = layout_checksum(images[version % 3], BYTES);
	memset(target, 0, sizeof target);
	status = order_do(fill);
	if (status != 0)
		return status;
	ck_assert_mem_eq(target, images[version % 3], BYTES);
	return version;
}

static int64_t look_unharmed(void)
{
	fault.countdown = 0;
	return look();
}

/* The version that a rollback to a step finds below a bound; 0: none, with what there is in *ret_reason; or a failure. */
static int64_t seek(uint64_t step, uint64_t bound, struct reason *ret_reason)
{
	struct file_order *order = order_make(FILE_SEEK, bound);
	int64_t version;

	order->model = 1;
	order->step = step;
	files_order_do(&place, order);
	version = order->status ? order->status : order->text ? (int64_t)order->generation.version : 0;
	*ret_reason = order->reason;
	free(order->text);
	free(order);
	return version;
}

static int mark(uint64_t step, bool marks, struct reason *ret_reason)
{
	struct file_order *order = order_make(FILE_MARK, 1);
	int status;

	order->step = step;
	order->marks = marks;
	files_order_do(&place, order);
	status = order->status;
	if (ret_reason)
		*ret_reason = order->reason;
	ck_assert(status != 0 || order->generation.step == step);
	free(order);
	return status;
}

/* Lists what is on disk; free it with list_free. NULL on failure, for which there must be a sentence. */
static struct file_order *list(void)
{
	struct file_order *order = order_make(FILE_LIST, 1);

	strcpy(order->items[0].directory, "snapshots/run42/net/ema");
	files_order_do(&place, order);
	if (order->status == 0)
		return order;
	ck_assert(order->reason.text[0]);
	free(order->listing);
	free(order);
	return NULL;
}

static void list_free(struct file_order *order)
{
	free(order->listing);
	free(order);
}

static void damage(const char *name)
{
	snprintf(command, sizeof command, "printf x | dd of='%s/checkpoints/run42%%net/'%s conv=notrunc status=none", root,
	         name);
	ck_assert_int_eq(system(command), 0);
}

/* Which facts the newest manifest has: 1 or 2, by facts_order; 0: those that it was first written with. */
static int facts_look(void)
{
	struct file_order *order = order_make(FILE_SEEK, UINT64_MAX);
	int facts = 0;

	fault.countdown = 0;
	order->step = UINT64_MAX;
	files_order_do(&place, order);
	ck_assert_int_eq(order->status, 0);
	ck_assert_ptr_nonnull(order->text);
	if (strstr(order->text, "\"facts\":"))
		facts = atoi(strstr(order->text, "\"facts\":") + 8);
	free(order->text);
	free(order);
	return facts;
}

static struct file_order *facts_order(uint64_t version, int facts)
{
	struct file_order *order = order_make(FILE_FACTS, version);

	order->items[0].checksum = layout_checksum(images[version % 3], BYTES);
	order->text = malloc(64 + GENERATION_END_BYTES_MAX);
	ck_assert_ptr_nonnull(order->text);
	order->text_bytes = (size_t)sprintf(order->text, "{\"format\":1,\"facts\":%d", facts);
	return order;
}

/* ---- tests ------------------------------------------------------------------------------------------------------- */

/* Writes in a process that ends before its n-th call; true when it did. */
static bool write_killed(uint64_t version, int n)
{
	pid_t child = fork();
	int state;

	ck_assert_int_ge(child, 0);
	if (child == 0) {
		fault.countdown = n;
		fault.kills = true;
		_exit(order_do(write_order(version, false)) == 0 ? 0 : 1);
	}
	ck_assert_int_eq(waitpid(child, &state, 0), child);
	ck_assert(WIFEXITED(state) && (WEXITSTATUS(state) == FAULTY_FILES_KILLED || WEXITSTATUS(state) == 0));
	return WEXITSTATUS(state) == FAULTY_FILES_KILLED;
}

START_TEST(killed_before_any_call_a_whole_generation_is_there)
{
	uint64_t version = 3;
	bool renamed_before = false;
	int n = 1;

	write_whole(1);
	write_whole(2);
	for (; write_killed(version, n); n++, version++) {
		int64_t there = look_unharmed();
		bool renamed = there == (int64_t)version;

		ck_assert_msg(renamed || there == (int64_t)version - 1, "call %d: version %d", n, (int)there);
		/* Once the new version is there after a kill, it is also there after later ones. */
		ck_assert(renamed || !renamed_before);
		renamed_before = renamed;
		/* The next checkpoint also finishes the removal of old ones, which the kill has cut short. */
		if (renamed)
			version++;
		write_whole(version);
		ck_assert_int_eq(look_unharmed(), (int64_t)version);
	}
	ck_assert(renamed_before);
	ck_assert_int_gt(n, 40);
}
END_TEST

START_TEST(another_manifest_takes_the_place_of_the_one_that_is_there)
{
	write_whole(1);
	write_whole(2);
	for (int facts = 1; facts <= 2; facts++) {
		ck_assert_int_eq(order_do(facts_order(2, facts)), 0);
		ck_assert_int_eq(facts_look(), facts);
		ck_assert_int_eq(look_unharmed(), 2);
	}
	snprintf(command, sizeof command, "test $(ls -A '%s/checkpoints/run42%%net/00000000000000000020-00000000000000000002'"
	         " | wc -l) = 2", root);
	ck_assert_int_eq(system(command), 0);
	/* For a generation that has been removed no lone manifest is written. */
	ck_assert_int_eq(order_do(facts_order(3, 1)), -ENOENT);
	ck_assert_int_eq(look_unharmed(), 2);
}
END_TEST

START_TEST(whichever_call_fails_the_manifest_is_the_one_or_the_other)
{
	static const int errors[] = { EIO, ENOSPC, EDQUOT, EROFS, ENOMEM };

	fault.error = errors[_i];
	write_whole(1);
	write_whole(2);
	for (int n = 1;; n++) {
		int status, facts;

		ck_assert_int_eq(order_do(facts_order(2, 1)), 0);
		fault.countdown = n;
		fault.failed_at = NULL;
		status = order_do(facts_order(2, 2));
		if (!fault.failed_at) {
			ck_assert_int_eq(status, 0);
			break;
		}
		facts = facts_look();
		ck_assert_msg(status == 0 ? facts == 2 : status == -errors[_i] && facts > 0, "%s: %d, %d", fault.failed_at,
		              status, facts);
		ck_assert_int_eq(look_unharmed(), 2);
	}
	ck_assert_int_eq(facts_look(), 2);
}
END_TEST

START_TEST(killed_before_any_call_the_manifest_is_the_one_or_the_other)
{
	bool renamed = false;
	int state = FAULTY_FILES_KILLED << 8;

	write_whole(1);
	write_whole(2);
	ck_assert_int_eq(order_do(facts_order(2, 1)), 0);
	for (int n = 1; WEXITSTATUS(state) == FAULTY_FILES_KILLED; n++) {
		pid_t child = fork();

		ck_assert_int_ge(child, 0);
		if (child == 0) {
			fault.countdown = n;
			fault.kills = true;
			_exit(order_do(facts_order(2, 2)) == 0 ? 0 : 1);
		}
		ck_assert_int_eq(waitpid(child, &state, 0), child);
		ck_assert(WIFEXITED(state) && WEXITSTATUS(state) != 1);
		ck_assert(facts_look() == 2 || (facts_look() == 1 && !renamed));
		renamed = facts_look() == 2;
		ck_assert_int_eq(look_unharmed(), 2);
	}
	ck_assert(renamed);
	/* A half-written manifest is in nobody's way. */
	ck_assert_int_eq(order_do(facts_order(2, 1)), 0);
	ck_assert_int_eq(facts_look(), 1);
}
END_TEST

START_TEST(another_average_of_the_same_name_moves_the_old_one_aside)
{
	write_whole(1);
	write_whole(2);
	ck_assert_int_eq(order_do(write_order(1, true)), 0);
	ck_assert_int_eq(look_unharmed(), 1);
	snprintf(command, sizeof command, "test -d '%s/checkpoints/run42%%net%%%%old-1790000000/"
	         "00000000000000000020-00000000000000000002'", root);
	ck_assert_int_eq(system(command), 0);
}
END_TEST

/* Called when an order has opened the state directory. Puts another directory in its place. */
static int mount_over(void *context, struct reason *reason)
{
	(void)context;
	(void)reason;
	snprintf(command, sizeof command, "R=%s; test ! -d $R.late || { mv $R $R.hidden && mv $R.late $R; }", root);
	ck_assert_int_eq(system(command), 0);
	return 0;
}

START_TEST(an_average_is_archived_where_the_order_began_whatever_is_mounted_over_it)
{
	struct files_place mounted = place;
	struct file_order *order = order_make(FILE_ARCHIVE, 1);

	write_whole(1);
	snprintf(command, sizeof command, "R=%s; mv $R $R.late && mkdir $R", root);
	ck_assert_int_eq(system(command), 0);
	mounted.claim = mount_over;
	order->average_id = average_id + (1 << 16);
	order->items[0].bytes = images[2];
	strcpy(order->items[0].directory, "snapshots/run42/net/ema");
	files_order_do(&mounted, order);
	ck_assert_int_eq(order->items[0].status, 0);
	free(order);
	snprintf(command, sizeof command, "R=%s; test -d $R.hidden/snapshots && test ! -e $R/snapshots && rm -r $R.hidden", root);
	ck_assert_int_eq(system(command), 0);
	ck_assert_int_eq(look_unharmed(), 1);
}
END_TEST

START_TEST(what_is_discarded_is_not_found)
{
	write_whole(1);
	ck_assert_int_eq(order_do(order_make(FILE_DISCARD, 1)), 0);
	ck_assert_int_eq(look_unharmed(), 0);
	ck_assert_int_eq(order_do(order_make(FILE_DISCARD, 1)), 0);
}
END_TEST

START_TEST(of_an_unnamed_model_only_marked_generations_are_left)
{
	struct file_order *order;

	write_whole(1);
	write_whole(2);
	order = order_make(FILE_DISCARD, 1);
	order->unnamed = true;
	ck_assert_int_eq(order_do(order), 0);
	snprintf(command, sizeof command, "test -z \"$(ls '%s/checkpoints')\"", root);
	ck_assert_int_eq(system(command), 0);
	/* Without a name of the user's, an average is also removed by the one that takes its place. */
	write_whole(1);
	write_whole(2);
	ck_assert_int_eq(mark(10, true, NULL), 0);
	order = write_order(1, true);
	order->unnamed = true;
	ck_assert_int_eq(order_do(order), 0);
	ck_assert_int_eq(look_unharmed(), 1);
	snprintf(command, sizeof command, "test \"$(ls '%s/checkpoints/run42%%net%%%%old-1790000000')\" = "
	         "00000000000000000010-00000000000000000001", root);
	ck_assert_int_eq(system(command), 0);
}
END_TEST

START_TEST(what_goes_aside_in_the_same_second_takes_the_next_name)
{
	for (int i = 0; i < 4; i++) {
		write_whole(1);
		ck_assert_int_eq(look_unharmed(), 1);
		ck_assert_int_eq(mark(10, true, NULL), 0);
	}
	snprintf(command, sizeof command, "test -d '%s/checkpoints/run42%%net%%%%old-1790000000-3/"
	         "00000000000000000010-00000000000000000001'", root);
	ck_assert_int_eq(system(command), 0);
}
END_TEST

START_TEST(names_of_a_second_are_many)
{
	for (int i = 0; i < 300; i++) {
		write_whole(1);
		ck_assert_int_eq(order_do(order_make(FILE_DISCARD, 1)), 0);
	}
	ck_assert_int_eq(look_unharmed(), 0);
}
END_TEST

START_TEST(what_was_abandoned_leaves_nothing)
{
	write_whole(1);
	atomic_store(&abandons, true);
	ck_assert_int_eq(order_do(write_order(2, false)), STATUS_ESHUTDOWN);
	atomic_store(&abandons, false);
	ck_assert_int_eq(look_unharmed(), 1);
}
END_TEST

/* ---- going back, listing, marking -------------------------------------------------------------------------------- */

START_TEST(a_seek_finds_the_newest_of_a_step_or_before_below_its_bound)
{
	struct reason reason;

	ck_assert_int_eq(seek(100, UINT64_MAX / 10, &reason), 0);
	ck_assert_str_eq(reason.text, "nothing");
	write_whole(1);
	ck_assert_int_eq(mark(10, true, NULL), 0);
	write_whole(2);
	write_whole(3);
	ck_assert_int_eq(seek(UINT64_MAX, UINT64_MAX / 10, &reason), 3);
	ck_assert_int_eq(seek(29, UINT64_MAX / 10, &reason), 2);
	ck_assert_int_eq(seek(29, 2, &reason), 1);
	ck_assert_int_eq(seek(10, UINT64_MAX / 10, &reason), 1);
	ck_assert_int_eq(seek(9, UINT64_MAX / 10, &reason), 0);
	ck_assert_str_eq(reason.text, "steps 30, 20, 10");
	ck_assert_int_eq(seek(UINT64_MAX, 1, &reason), 0);
}
END_TEST

START_TEST(checkpoints_that_were_unmounted_are_not_taken_for_none)
{
	write_whole(1);
	snprintf(command, sizeof command, "mv '%s/checkpoints' '%s/elsewhere'", root, root);
	ck_assert_int_eq(system(command), 0);
	ck_assert_int_eq(look_unharmed(), -ENOENT);
	snprintf(command, sizeof command, "mkdir '%s/checkpoints'", root);
	ck_assert_int_eq(system(command), 0);
	ck_assert_int_eq(look_unharmed(), 0);
}
END_TEST

START_TEST(a_seek_sets_aside_what_is_damaged_and_says_why_beside_it)
{
	struct file_order *order;
	struct reason reason;

	write_whole(1);
	write_whole(2);
	damage("00000000000000000020-00000000000000000002/manifest.json");
	ck_assert_int_eq(seek(25, UINT64_MAX / 10, &reason), STATUS_ECORRUPT);
	ck_assert_int_eq(seek(25, UINT64_MAX / 10, &reason), 1);
	order = list();
	ck_assert_uint_eq(order->listing->generation_count, 2);
	ck_assert_uint_eq(order->listing->generations[0].aside_s, 1790000000);
	ck_assert(!order->listing->generations[0].whole);
	ck_assert_ptr_nonnull(strstr(order->listing->generations[0].reason, "manifest.json is cut off or damaged"));
	ck_assert(order->listing->generations[1].whole);
	list_free(order);
}
END_TEST

START_TEST(a_marked_generation_stays_until_the_mark_is_taken_away)
{
	struct reason reason;

	write_whole(1);
	ck_assert_int_eq(mark(11, true, &reason), STATUS_ENOVERSION);
	ck_assert_str_eq(reason.text, "step 10");
	ck_assert_int_eq(mark(10, true, NULL), 0);
	ck_assert_int_eq(mark(10, true, NULL), 0);
	for (uint64_t version = 2; version < 6; version++)
		write_whole(version);
	ck_assert_int_eq(seek(15, UINT64_MAX / 10, &reason), 1);
	ck_assert_int_eq(mark(10, false, NULL), 0);
	ck_assert_int_eq(mark(10, false, NULL), 0);
	write_whole(6);
	ck_assert_int_eq(seek(15, UINT64_MAX / 10, &reason), 0);
	ck_assert_str_eq(reason.text, "steps 60, 50");
}
END_TEST

START_TEST(the_first_after_each_multiple_of_steps_stays)
{
	/* Steps 10, 20 ... 120. */
	for (uint64_t version = 1; version <= 12; version++) {
		struct file_order *order = write_order(version, false);

		order->keep_steps = 40;
		ck_assert_int_eq(order_do(order), 0);
	}
	for (uint64_t version = 1; version <= 12; version++) {
		snprintf(command, sizeof command, "test -d '%s/checkpoints/run42%%net/%020d-%020d'", root,
		         (int)(10 * version), (int)version);
		ck_assert_msg((system(command) == 0) == (version == 4 || version == 8 || version >= 11), "%d", (int)version);
	}
}
END_TEST

START_TEST(the_one_before_the_newest_may_be_written_last)
{
	struct file_order *order;

	write_whole(1);
	write_whole(3);
	/* The second time stands for the next daemon, which does not know that the checkpoint is there. */
	for (int times = 0; times < 2; times++) {
		order = write_order(2, false);
		order->is_former = true;
		order->keep_count = 3;
		ck_assert_int_eq(order_do(order), 0);
	}
	ck_assert_int_eq(look(), 3);
	snprintf(command, sizeof command, "cd '%s/checkpoints/run42%%net' && test \"$(ls | wc -l)\" = 3 && test -d %020d-%020d && test -d %020d-%020d", root,
	         10, 1, 20, 2);
	ck_assert_int_eq(system(command), 0);
}
END_TEST

START_TEST(steps_that_training_passes_again_stay_as_well)
{
	/* The average went back from step 100 to 30. Step 30 is not the first after any multiple of 40. */
	static const uint64_t steps[] = { 20, 40, 60, 80, 100, 30, 41, 60, 80, 90, 100 };
	static const bool stays[] = { false, true, false, true, false, false, true, false, true, true, true };

	for (uint64_t version = 1; version <= 11; version++) {
		struct file_order *order = write_order(version, false);

		order->generation.step = steps[version - 1];
		order->keep_steps = 40;
		ck_assert_int_eq(order_do(order), 0);
	}
	for (uint64_t version = 1; version <= 11; version++) {
		snprintf(command, sizeof command, "test -d '%s/checkpoints/run42%%net/%020d-%020d'", root,
		         (int)steps[version - 1], (int)version);
		ck_assert_msg((system(command) == 0) == stays[version - 1], "%d", (int)version);
	}
}
END_TEST

START_TEST(a_list_has_all_that_there_is_newest_first)
{
	struct file_order *order = list();
	const struct listed_generation *at;

	ck_assert_uint_eq(order->listing->generation_count + order->listing->snapshot_count, 0);
	list_free(order);
	write_whole(1);
	ck_assert_int_eq(mark(10, true, NULL), 0);
	write_whole(2);
	write_whole(3);
	snprintf(command, sizeof command,
	         "mkdir -p '%s/snapshots/run42/net/ema' && cd '%s/snapshots/run42/net/ema' && "
	         "printf abc >00000000000000000016.safetensors && touch 00000000000000000032.safetensors other", root, root);
	ck_assert_int_eq(system(command), 0);
	snprintf(command, sizeof command, "printf x >>\"$(ls -d '%s/checkpoints/run42%%net/'*30-*)/ema.safetensors\"", root);
	ck_assert_int_eq(system(command), 0);
	order = list();
	ck_assert_uint_eq(order->listing->generation_count, 3);
	at = order->listing->generations;
	for (uint64_t i = 0; i < 3; i++) {
		ck_assert_uint_eq(at[i].name.version, 3 - i);
		ck_assert_uint_eq(at[i].name.step, 10 * (3 - i));
		ck_assert_uint_eq(at[i].updates, 100 * (3 - i));
		ck_assert_uint_gt(at[i].bytes, BYTES);
		ck_assert_uint_gt(at[i].wall_us, 0);
		ck_assert(at[i].keeps == (i == 2));
		ck_assert(at[i].whole == (i > 0));
	}
	ck_assert_ptr_nonnull(strstr(at[0].reason, "70001 bytes, its manifest says 70000"));
	ck_assert_uint_eq(order->listing->snapshot_count, 2);
	ck_assert_uint_eq(order->listing->snapshots[0].step, 32);
	ck_assert_uint_eq(order->listing->snapshots[1].step, 16);
	ck_assert_uint_eq(order->listing->snapshots[1].bytes, 3);
	list_free(order);
}
END_TEST

START_TEST(of_very_many_the_newest_are_listed_and_the_others_counted)
{
	struct file_order *order;

	write_whole(1);
	snprintf(command, sizeof command,
	         "cd '%s/checkpoints/run42%%net' && for i in $(seq 1000 1299); do mkdir $(printf %%020d-%%020d $i $i); done",
	         root);
	ck_assert_int_eq(system(command), 0);
	order = list();
	ck_assert_uint_eq(order->listing->generation_count, LISTING_GENERATION_COUNT_MAX);
	ck_assert_uint_eq(order->listing->generations_left_out, 301 - LISTING_GENERATION_COUNT_MAX);
	ck_assert_uint_eq(order->listing->generations[0].name.step, 1299);
	ck_assert_ptr_nonnull(strstr(order->listing->generations[0].reason, "manifest.json is missing"));
	list_free(order);
}
END_TEST

START_TEST(whichever_call_fails_a_list_is_right_or_a_failure_and_a_mark_is_set_or_not)
{
	int count = 0;

	fault.error = EIO;
	write_whole(1);
	write_whole(2);
	for (int n = 1;; n++) {
		struct file_order *order;

		fault.countdown = n;
		fault.failed_at = NULL;
		order = list();
		fault.countdown = 0;
		if (order) {
			/* A generation that cannot be read is listed as damaged, with the reason. */
			ck_assert_uint_eq(order->listing->generation_count, 2);
			for (uint32_t i = 0; i < 2; i++)
				ck_assert(order->listing->generations[i].whole || order->listing->generations[i].reason[0]);
			list_free(order);
		}
		if (!fault.failed_at)
			break;
		count++;
	}
	ck_assert_int_gt(count, 20);
	for (int n = 1;; n++) {
		int status;

		fault.countdown = n;
		fault.failed_at = NULL;
		status = mark(10, n % 2, NULL);
		fault.countdown = 0;
		ck_assert(status == 0 || status == -EIO);
		ck_assert_int_eq(look_unharmed(), 2);
		if (!fault.failed_at)
			break;
	}
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("files_generation");

	tcase_add_checked_fixture(tcase, setup, teardown);
	tcase_add_test(tcase, killed_before_any_call_a_whole_generation_is_there);
	tcase_add_test(tcase, another_manifest_takes_the_place_of_the_one_that_is_there);
	tcase_add_loop_test(tcase, whichever_call_fails_the_manifest_is_the_one_or_the_other, 0, 5);
	tcase_add_test(tcase, killed_before_any_call_the_manifest_is_the_one_or_the_other);
	tcase_add_test(tcase, another_average_of_the_same_name_moves_the_old_one_aside);
	tcase_add_test(tcase, an_average_is_archived_where_the_order_began_whatever_is_mounted_over_it);
	tcase_add_test(tcase, what_is_discarded_is_not_found);
	tcase_add_test(tcase, of_an_unnamed_model_only_marked_generations_are_left);
	tcase_add_test(tcase, what_goes_aside_in_the_same_second_takes_the_next_name);
	tcase_add_test(tcase, names_of_a_second_are_many);
	tcase_add_test(tcase, what_was_abandoned_leaves_nothing);
	tcase_add_test(tcase, a_seek_finds_the_newest_of_a_step_or_before_below_its_bound);
	tcase_add_test(tcase, checkpoints_that_were_unmounted_are_not_taken_for_none);
	tcase_add_test(tcase, a_seek_sets_aside_what_is_damaged_and_says_why_beside_it);
	tcase_add_test(tcase, a_marked_generation_stays_until_the_mark_is_taken_away);
	tcase_add_test(tcase, the_first_after_each_multiple_of_steps_stays);
	tcase_add_test(tcase, the_one_before_the_newest_may_be_written_last);
	tcase_add_test(tcase, steps_that_training_passes_again_stay_as_well);
	tcase_add_test(tcase, a_list_has_all_that_there_is_newest_first);
	tcase_add_test(tcase, of_very_many_the_newest_are_listed_and_the_others_counted);
	tcase_add_test(tcase, whichever_call_fails_a_list_is_right_or_a_failure_and_a_mark_is_set_or_not);
	return run_suite(suite_of(tcase));
}

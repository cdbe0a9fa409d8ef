/*
 * Lists what there is, and sets marks. See list.h.
 */
#include "daemon/io/store/list.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/common/retention.h"
#include "daemon/core/store/read_policy.h"
#include "daemon/io/store/checkpoint_directory.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/workspace.h"

/* ---- checkpoints ------------------------------------------------------------------------------------------------- */

/* Whether a checkpoint's files are there, with the sizes that its manifest says. */
static bool sizes_look(const struct files_place *place, int directory, const struct generation_summary *summary,
                       struct listed_checkpoint *at)
{
	bool whole = true;

	for (uint32_t i = 0; i < summary->file_count; i++) {
		char name[GENERATION_FILE_NAME_BYTES];
		uint64_t bytes = 0, wall_us;
		bool found;

		generation_file_name(summary->files[i].profile, name);
		found = files_file_look(place, directory, name, &bytes, &wall_us);
		at->bytes += bytes;
		if (found && bytes == summary->files[i].bytes)
			continue;
		whole = false;
		snprintf(at->reason, sizeof at->reason,
		         "%s has %" PRIu64 " bytes, but manifest.json says %" PRIu64 ": the checkpoint is damaged",
		         name, bytes,
		         summary->files[i].bytes);
	}
	return whole;
}

static void contents_look(const struct files_place *place, int directory, struct listed_checkpoint *at)
{
	struct generation_summary summary;
	struct reason reason = { "" };
	uint64_t bytes;
	char *text;
	size_t text_bytes;
	int code = files_manifest_read(place, directory, &text, &text_bytes, &reason);

	if (!code) {
		code = generation_parse(text, text_bytes, &summary, NULL, &reason);
		free(text);
	}
	if (files_file_look(place, directory, FILES_MANIFEST, &bytes, &at->wall_us))
		at->bytes += bytes;
	if (code) {
		sentence_set(at->reason, sizeof at->reason, "%s",
		             reason.text[0] ? reason.text : status_text(code));
		return;
	}
	at->updates = summary.updates;
	at->whole = sizes_look(place, directory, &summary, at);
}

/* Reads why a checkpoint was set aside, if that was written down. */
static void reason_look(const struct files_place *place, int directory, struct listed_checkpoint *at)
{
	struct reason reason;
	uint64_t bytes;
	int fd;

	if (files_file_open(place, directory, FILES_REASON, &bytes, &fd, &reason) != 0)
		return;
	if (bytes >= sizeof at->reason)
		bytes = sizeof at->reason - 1;
	memset(at->reason, 0, sizeof at->reason);
	if (files_bytes_read(place, fd, FILES_REASON, (uint8_t *)at->reason, bytes, &reason) != 0)
		at->reason[0] = '\0';
	place->calls->close(fd);
	/* Somebody else may have written it: one line, and no control characters. */
	reason_set(&reason, 0, "%.*s", (int)strcspn(at->reason, "\n"), at->reason);
	sentence_set(at->reason, sizeof at->reason, "%s", reason.text);
}

static void checkpoint_inspect(const struct files_place *place, int model, struct listed_checkpoint *at)
{
	char name[GENERATION_NAME_BYTES], path[GENERATION_NAME_BYTES + 32];
	struct reason reason;
	int directory;

	generation_name_write(&at->name, name);
	if (at->aside_s > 0)
		snprintf(path, sizeof path, "%s.bad-%" PRIu64, name, at->aside_s);
	else
		snprintf(path, sizeof path, "%s", name);
	if (files_directory_open_in(place, model, path, false, &directory, &reason) != 0) {
		sentence_set(at->reason, sizeof at->reason, "%s", reason.text);
		return;
	}
	at->keeps = files_is_marked(place, model, path);
	contents_look(place, directory, at);
	if (at->aside_s > 0) {
		at->whole = false;
		reason_look(place, directory, at);
	}
	place->calls->close(directory);
}

/* Sorts newer checkpoints before older ones, and one that was set aside behind the one that took its place. */
static int checkpoints_compare(const void *a, const void *b)
{
	const struct listed_checkpoint *left = a, *right = b;
	int order = generation_compare(&right->name, &left->name);

	return order ? order : (left->aside_s > right->aside_s) - (left->aside_s < right->aside_s);
}

/* Adds a checkpoint to the listing. If the listing is full, the oldest gives way. */
static void checkpoint_add(struct listing *listing, const struct listed_checkpoint *one)
{
	uint32_t oldest = 0;

	if (listing->checkpoint_count < LISTING_CHECKPOINT_COUNT_MAX) {
		listing->checkpoints[listing->checkpoint_count++] = *one;
		return;
	}
	listing->checkpoints_left_out++;
	for (uint32_t i = 1; i < listing->checkpoint_count; i++)
		if (checkpoints_compare(&listing->checkpoints[i], &listing->checkpoints[oldest]) > 0)
			oldest = i;
	if (checkpoints_compare(one, &listing->checkpoints[oldest]) < 0)
		listing->checkpoints[oldest] = *one;
}

static int checkpoint_take(void *context, const char *name)
{
	struct listed_checkpoint one = { .whole = false };

	if (generation_name_parse(name, &one.name) || generation_aside_parse(name, &one.name, &one.aside_s))
		checkpoint_add(context, &one);
	return 0;
}

static int checkpoints_list(const struct files_place *place, struct store_job *job)
{
	struct listing *listing = job->history.listing;
	struct files_directory model;
	int code = files_model_open(place, job->directory, &model, &job->reason);

	if (!code)
		code = files_directory_list(place, model.fd, job->directory, checkpoint_take, listing, &job->reason);
	qsort(listing->checkpoints, listing->checkpoint_count, sizeof listing->checkpoints[0], checkpoints_compare);
	for (uint32_t i = 0; i < listing->checkpoint_count && !code; i++)
		checkpoint_inspect(place, model.fd, &listing->checkpoints[i]);
	files_directory_close(place, &model);
	return code == -ENOENT || code == -ENODEV ? 0 : code;
}

int files_verify(const struct files_place *place, struct store_job *job)
{
	struct listed_checkpoint at = { .name = job->checkpoint };
	struct files_directory model;
	int code = files_model_open(place, job->directory, &model, &job->reason);

	if (!code)
		checkpoint_inspect(place, model.fd, &at);
	/* The catalog is to learn what the directory has instead. */
	if (!code && !at.whole)
		store_job_touch(job, job->directory);
	files_directory_close(place, &model);
	return code || at.whole ? code : reason_set(&job->reason, -ENOENT, "%s", at.reason);
}

/* ---- kept averages ----------------------------------------------------------------------------------------------- */

static int snapshots_compare(const void *a, const void *b)
{
	const struct listed_snapshot *left = a, *right = b;

	if (left->step != right->step)
		return left->step < right->step ? 1 : -1;
	return (left->item > right->item) - (left->item < right->item);
}

static void snapshot_add(struct listing *listing, const struct listed_snapshot *one)
{
	uint32_t oldest = 0;

	if (listing->snapshot_count < LISTING_SNAPSHOT_COUNT_MAX) {
		listing->snapshots[listing->snapshot_count++] = *one;
		return;
	}
	listing->snapshots_left_out++;
	for (uint32_t i = 1; i < listing->snapshot_count; i++)
		if (snapshots_compare(&listing->snapshots[i], &listing->snapshots[oldest]) > 0)
			oldest = i;
	if (snapshots_compare(one, &listing->snapshots[oldest]) < 0)
		listing->snapshots[oldest] = *one;
}

struct listed_item {
	const struct files_place *place;
	int directory;
	uint32_t index;
	const struct job_history *history;
};

static int snapshot_take(void *context, const char *name)
{
	const struct listed_item *item = context;
	struct listed_snapshot one = { .item = item->index };

	if (retention_name_parse(name, &one.step) && one.step >= item->history->first_steps[item->index] &&
	    files_file_look(item->place, item->directory, name, &one.bytes, &one.wall_us))
		snapshot_add(item->history->listing, &one);
	return 0;
}

static int snapshots_list(const struct files_place *place, struct store_job *job, uint32_t index)
{
	char path[MODEL_NAME_BYTES_MAX + PROFILE_NAME_BYTES_MAX + 16];
	struct listed_item item = { .place = place, .index = index, .history = &job->history };
	struct files_directory directory;
	int code;

	snprintf(path, sizeof path, "snapshots/%s/%s", job->name, job->history.profiles[index]);
	code = files_directory_open(place, path, false, &directory, &job->reason);
	item.directory = directory.fd;
	if (!code)
		code = files_directory_list(place, directory.fd, path, snapshot_take, &item, &job->reason);
	files_directory_close(place, &directory);
	return code == -ENOENT || code == -ENODEV ? 0 : code;
}

int files_history(const struct files_place *place, struct store_job *job)
{
	int code;

	job->history.listing = calloc(1, sizeof *job->history.listing);
	if (!job->history.listing)
		return -ENOMEM;
	code = checkpoints_list(place, job);
	for (uint32_t i = 0; i < job->history.profile_count && !code; i++)
		code = snapshots_list(place, job, i);
	qsort(job->history.listing->snapshots, job->history.listing->snapshot_count, sizeof job->history.listing->snapshots[0],
	      snapshots_compare);
	return code;
}

/* ---- marks ------------------------------------------------------------------------------------------------------- */

int files_mark(const struct files_place *place, struct store_job *job)
{
	struct files_names names = { NULL, 0, 0 };
	const struct generation_name *found;
	struct files_directory model;
	int code = files_model_open(place, job->directory, &model, &job->reason);

	if (!code)
		code = files_names_list(place, model.fd, &files_checkpoints, &names, &job->reason);
	found = read_choose(names.items, names.count, job->mark.step, NULL);
	if ((!code && (!found || found->step != job->mark.step)) || code == -ENOENT) {
		files_names_tell(&names, &job->reason);
		code = STATUS_ENOVERSION;
	}
	if (!code) {
		job->mark.name = *found;
		code = files_checkpoint_mark(place, model.fd, found, job->mark.keep, &job->reason);
		store_job_touch(job, job->directory);
	}
	files_directory_close(place, &model);
	free(names.items);
	return code;
}

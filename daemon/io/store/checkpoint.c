/*
 * Writes a directory for each checkpoint. See checkpoint.h.
 */
#include "daemon/io/store/checkpoint.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/common/retention.h"
#include "daemon/core/failpoint.h"
#include "daemon/io/store/arrange.h"
#include "daemon/io/store/checkpoint_directory.h"
#include "daemon/io/store/delete.h"
#include "daemon/io/store/inspect.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/write.h"

/* ---- checkpoints that are in the way ----------------------------------------------------------------------------- */

static int checkpoint_displace(const struct files_place *place, int directory, const char *there, const char *name,
                            struct store_job *job)
{
	char aside[FILES_ASIDE_NAME_BYTES];

	snprintf(aside, sizeof aside, "%s.old-%" PRIu64, name, job->wall_us / 1000000);
	if (files_name_aside(place, directory, there, aside) != 0)
		return files_failed(place, &job->reason, "renaming an earlier checkpoint to", aside);
	return 0;
}

/*
 * Sets aside checkpoints of later versions than the one that is to be written. The daemon could not read them at its start, or took them
 * for failed, and went on from an earlier one. The next daemon would take them for the newest. A checkpoint of the very same name stays
 * until the new one takes its place: an earlier daemon may have died before it could note it.
 */
static int later_displace(const struct files_place *place, int directory, struct store_job *job, struct files_names *names)
{
	char name[GENERATION_NAME_BYTES];

	while (!job->save.is_former && names->count > 0 && names->items[names->count - 1].version >= job->save.name.version) {
		const struct generation_name *last = &names->items[names->count - 1];
		int code = 0;

		generation_name_write(last, name);
		if (last->version != job->save.name.version || last->step != job->save.name.step)
			code = checkpoint_displace(place, directory, name, name, job);
		if (code)
			return code;
		names->count--;
	}
	return 0;
}

/* ---- one checkpoint ---------------------------------------------------------------------------------------------- */

/* Appends the files with their checksums. Returns the bytes of the whole. */
static size_t manifest_end(struct job_save *save)
{
	struct generation_file files[PROFILE_COUNT_MAX];

	for (uint32_t i = 0; i < save->file_count; i++)
		files[i] = (struct generation_file){ save->files[i].profile, save->files[i].byte_count, save->files[i].checksum };
	return generation_text_end(save->manifest, save->manifest_bytes, files, save->file_count);
}

static int manifest_write(const struct files_place *place, int directory, struct store_job *job)
{
	const struct files_content manifest = { FILES_MANIFEST, (const uint8_t *)job->save.manifest, manifest_end(&job->save), NULL, NULL };

	return files_file_write(place, directory, FILES_MANIFEST, &manifest, &job->reason);
}

/* The files of all profiles, then the manifest with their checksums. */
static int contents_write(const struct files_place *place, int directory, struct store_job *job)
{
	int code = 0;

	for (uint32_t i = 0; i < job->save.file_count && !code; i++) {
		struct store_file *item = &job->save.files[i];
		char name[GENERATION_FILE_NAME_BYTES];
		const struct files_content content = { name, item->bytes, item->byte_count, &item->checksum,
		                                       &job->save.written_bytes };

		generation_file_name(item->profile, name);
		code = files_file_write(place, directory, name, &content, &job->reason);
	}
	if (!code)
		code = manifest_write(place, directory, job);
	if (!code && files_synchronise(place, directory) != 0)
		code = files_failed(place, &job->reason, "synchronising the directory of", FILES_MANIFEST);
	return code;
}

/* A checkpoint that is written again keeps its mark. The copy that it displaces has the mark until then. */
static int mark_inherit(const struct files_place *place, int directory, const char *name, int inner, struct reason *reason)
{
	struct reason ignored;
	int there, mark;

	if (files_directory_open_in(place, directory, name, false, &there, &ignored) != 0)
		return 0;
	place->calls->close(there);
	if (!files_is_marked(place, directory, name))
		return 0;
	mark = place->calls->openat(inner, FILES_MARK, O_WRONLY | O_CREAT | O_NOFOLLOW | O_CLOEXEC, 0600);
	if (mark < 0)
		return files_failed(place, reason, "making", FILES_MARK);
	place->calls->close(mark);
	return 0;
}

static void mark_remove(const struct files_place *place, int directory, const char *name)
{
	struct reason ignored;
	int inner;

	if (files_directory_open_in(place, directory, name, false, &inner, &ignored) != 0)
		return;
	(void)place->calls->unlinkat(inner, FILES_MARK, 0);
	place->calls->close(inner);
}

/* Gives the checkpoint its name, and sets aside one that has it. The name is never free, if the file system can exchange names. */
static int checkpoint_publish(const struct files_place *place, int directory, const char *temporary, const char *name,
                           struct store_job *job)
{
	const struct files_calls *calls = place->calls;

	if (calls->renameat(directory, temporary, directory, name) == 0)
		return 0;
	if (errno != ENOTEMPTY && errno != EEXIST)
		return files_failed(place, &job->reason, "renaming", name);
	if (calls->exchange(directory, temporary, name) == 0) {
		mark_remove(place, directory, temporary);
		return checkpoint_displace(place, directory, temporary, name, job);
	}
	if (errno != EINVAL && errno != ENOSYS && errno != EOPNOTSUPP)
		return files_failed(place, &job->reason, "exchanging", name);
	if (checkpoint_displace(place, directory, name, name, job) != 0)
		return -errno;
	if (calls->renameat(directory, temporary, directory, name) != 0)
		return files_failed(place, &job->reason, "renaming", name);
	return 0;
}

static int checkpoint_create(const struct files_place *place, int directory, struct store_job *job)
{
	const struct files_calls *calls = place->calls;
	char name[GENERATION_NAME_BYTES], temporary[FILES_TEMPORARY_NAME_BYTES], hidden[FILES_ASIDE_NAME_BYTES];
	struct reason ignored;
	int inner, code;

	generation_name_write(&job->save.name, name);
	files_temporary_name(&job->save.name, temporary);
	/* This comes first because it may make room. */
	files_leftovers_delete(place, directory, &job->reason);
	if (calls->mkdirat(directory, temporary, 0700) != 0 &&
	    (errno != EEXIST || files_checkpoint_hide(place, directory, temporary, hidden) != 0 ||
	     calls->mkdirat(directory, temporary, 0700) != 0))
		return files_failed(place, &job->reason, "making", name);
	code = files_directory_open_in(place, directory, temporary, false, &inner, &job->reason);
	if (!code) {
		code = mark_inherit(place, directory, name, inner, &job->reason);
		if (!code)
			code = contents_write(place, inner, job);
		calls->close(inner);
	}
	if (!code)
		code = checkpoint_publish(place, directory, temporary, name, job);
	if (code) {
		/* If this fails, the directory is removed when the model is next written. */
		files_unfinished_delete(place, directory, temporary, &ignored);
		return code;
	}
	FAILPOINT("checkpoint-named");
	if (files_synchronise(place, directory) == 0)
		return 0;
	/* Nobody knows whether the checkpoint's name would outlive a power cut, so the checkpoint is removed. */
	code = files_failed(place, &job->reason, "synchronising the directory of", name);
	(void)files_checkpoint_delete(place, directory, name, &ignored);
	return code;
}

/* ---- the next one, or the first ---------------------------------------------------------------------------------- */

static int checkpoint_retire(const struct files_place *place, int directory, const struct retained *checkpoint, struct reason *reason)
{
	const int code = checkpoint->marks_next ? files_checkpoint_mark(place, directory, checkpoint[1].key, true, reason) : 0;
	char name[GENERATION_NAME_BYTES];

	generation_name_write(checkpoint->key, name);
	return code ? code : files_checkpoint_delete(place, directory, name, reason);
}

/* Deletes what retention_decide says. A failure is only a warning: the new checkpoint is there. */
static void checkpoints_thin(const struct files_place *place, int directory, struct store_job *job)
{
	struct job_save *save = &job->save;
	const struct retention_limits limits = { .checkpoint_keep_count = save->keep_count, .checkpoint_keep_steps = save->keep_steps };
	struct files_names names = { NULL, 0, 0 };
	struct retained *items = NULL;
	char name[GENERATION_NAME_BYTES];
	struct reason why = { "" };
	int code = files_names_list(place, directory, &files_checkpoints, &names, &why);
	size_t count;

	if (!code && !(items = calloc(names.count + 1, sizeof *items)))
		code = reason_set(&why, -ENOMEM, "%s", status_text(-ENOMEM));
	for (count = 0; items && count < names.count; count++) {
		const struct generation_name *at = &names.items[count];
		const bool is_new = generation_compare(at, &save->name) == 0;

		generation_name_write(at, name);
		items[count] = (struct retained){
			.key = at,
			.class = RETAINED_CHECKPOINT,
			.step = at->step,
			.version = at->version,
			.is_pinned = is_new || files_is_marked(place, directory, name),
			.is_interim = is_new ? save->is_interim : at->version == save->interim_version,
		};
	}
	retention_decide(items, count, &limits);
	for (size_t i = 0; i < count; i++) {
		int failure;

		if (items[i].verdict == RETENTION_STAYS)
			continue;
		failure = checkpoint_retire(place, directory, &items[i], &why);
		if (failure)
			code = failure;
		else
			thinned_add(&save->thinned, &items[i]);
	}
	if (code)
		reason_set(&job->reason, 0, "an earlier checkpoint could not be removed: %.300s", why.text);
	else if (why.text[0])
		job->reason = why;
	free(items);
	free(names.items);
}

static bool is_there(const struct files_names *names, const struct generation_name *wanted)
{
	for (size_t i = 0; i < names->count; i++)
		if (names->items[i].version == wanted->version && names->items[i].step == wanted->step)
			return true;
	return false;
}

/* Writes a run's next checkpoint. If it is of the former version, an earlier daemon may have written it already. */
static int run_continue(const struct files_place *place, int directory, struct store_job *job, struct files_names *names)
{
	int code;

	if (job->save.is_former && is_there(names, &job->save.name))
		return 0;
	code = later_displace(place, directory, job, names);
	return code ? code : checkpoint_create(place, directory, job);
}

/* Writes a directory with one checkpoint, and only then gives it its name: what it replaces stays in place until it is complete. */
static int directory_write(struct workspace *workspace)
{
	const struct files_place *place = workspace->place;
	struct store_job *job = workspace->job;
	char staging[STORED_NAME_BYTES];
	int directory, code;

	files_staging_name(job->directory, staging);
	/* A crash may have left another run there, on its way to being archived. */
	code = files_archive(workspace, staging, job->save.run.id, &job->reason);
	if (!code)
		code = files_directory_open_in(place, workspace->all, staging, true, &directory, &job->reason);
	if (code)
		return code;
	code = checkpoint_create(place, directory, job);
	place->calls->close(directory);
	if (code) {
		/* If the directory is not empty it stays, and the next try finds it. */
		(void)place->calls->unlinkat(workspace->all, staging, AT_REMOVEDIR);
		return code;
	}
	if (job->save.as == SAVE_ARCHIVED_RUN)
		return files_rename_archived(workspace, staging, NULL, &job->reason);
	return files_put_in_place(workspace, staging, job->save.as == SAVE_VERSION ? job->save.run.id : 0, &job->reason);
}

/*
 * "checkpoints" is only created for the first model of all. If it is missing later, its file system was unmounted, and would hide what
 * was written there now when it is mounted again.
 */
static int root_open(const struct files_place *place, struct store_job *job, struct workspace *workspace)
{
	const int code = workspace_open(place, job, true, &job->reason, workspace);

	if (code || !job->save.creates_root)
		return code || workspace->all >= 0 ? code : files_gone(place, &job->reason);
	if (workspace->all >= 0)
		place->calls->close(workspace->all);
	workspace->all = -1;
	return files_directory_open_in(place, workspace->cursor.root, "checkpoints", true, &workspace->all, &job->reason);
}

static int directory_open(const struct workspace *workspace, int *ret_directory)
{
	struct store_job *job = workspace->job;
	/* If the run has a checkpoint there, the directory's name was synchronised before. */
	int code = files_directory_open_in(workspace->place, workspace->all, job->directory, job->save.is_first, ret_directory, &job->reason);

	if (code != -ENOENT || job->save.is_first)
		return code;
	job->reason.text[0] = '\0';
	return files_directory_open_in(workspace->place, workspace->all, job->directory, true, ret_directory, &job->reason);
}

/* Archives abandoned steps, and thins the rest. In this order: thinning must not delete what is not the run's any more. */
static void run_tidy(struct workspace *workspace, int directory, bool thins)
{
	struct store_job *job = workspace->job;
	struct reason why = { "" };

	if ((job->save.is_first || job->save.has_rewound) &&
	    files_arrange(workspace, job->save.is_first ? ARRANGE_SNAPSHOTS : ARRANGE_CHECKPOINTS, &why) != 0)
		reason_set(&job->reason, 0, "the files of an earlier run could not be archived: %.300s", why.text);
	else if (thins)
		checkpoints_thin(workspace->place, directory, job);
}

/*
 * Whether the newest checkpoint in place is one that the run wrote under an earlier id, before it abandoned steps. That is so when
 * all checkpoints under its present id were deleted or quarantined.
 */
static bool holds_ancestor(struct workspace *workspace)
{
	const struct run_identity *run = &workspace->job->save.run;
	struct stored_directory directory;
	struct reason ignored;
	bool holds;

	(void)files_inspect_name(workspace, workspace->job->directory, &directory, &ignored);
	holds = run->parent != 0 && directory.state == STORED_KNOWN && directory.summary.run.origin == run->origin &&
	        directory.summary.step <= run->fork_step;
	stored_directory_finish(&directory);
	return holds;
}

static int in_place_write(struct workspace *workspace)
{
	const struct files_place *place = workspace->place;
	struct store_job *job = workspace->job;
	const struct job_save *save = &job->save;
	struct files_names names = { NULL, 0, 0 };
	uint64_t there = 0;
	bool replaces;
	int directory, code = directory_open(workspace, &directory);

	if (code)
		return code;
	code = files_names_list(place, directory, &files_checkpoints, &names, &job->reason);
	if (!code && save->as == SAVE_CHECKPOINT)
		code = files_owner_check(place, directory, &names, save->run.id, save->is_first, &there, &job->reason);
	if (code == STATUS_EEXISTS && !save->is_first && holds_ancestor(workspace)) {
		job->reason.text[0] = '\0';
		code = 0;
	}
	replaces = save->is_first && names.count > 0 && (there == 0 || (there != save->run.id && there != save->run.parent));
	if (!code)
		code = replaces ? directory_write(workspace) : run_continue(place, directory, job, &names);
	if (!code)
		store_job_touch(job, job->directory);
	if (!code && save->as == SAVE_CHECKPOINT)
		run_tidy(workspace, directory, !replaces);
	place->calls->close(directory);
	free(names.items);
	return code;
}

static int checkpoint_write(const struct files_place *place, struct store_job *job)
{
	struct workspace workspace;
	int code;

	if (atomic_load_explicit(place->abandons, memory_order_relaxed))
		return reason_set(&job->reason, STATUS_ESHUTDOWN, "the daemon is shutting down");
	code = root_open(place, job, &workspace);
	if (!code)
		code = job->save.as == SAVE_ARCHIVED_RUN ? directory_write(&workspace) : in_place_write(&workspace);
	workspace_close(&workspace);
	return code;
}

/* ---- its manifest alone ------------------------------------------------------------------------------------------ */

/* Opens the checkpoint whose manifest is to be renewed. The one of that name may be another average's by now. */
static int checkpoint_open(const struct files_place *place, int model, struct store_job *job, int *ret_directory)
{
	char name[GENERATION_NAME_BYTES];
	struct reason ignored;
	uint64_t there;

	if (files_run_id_read(place, model, &job->save.name, &there, &ignored) == 0 && there != job->save.run.id)
		return reason_set(&job->reason, -ENOENT, "another average has taken the place of this one's checkpoint");
	generation_name_write(&job->save.name, name);
	return files_directory_open_in(place, model, name, false, ret_directory, &job->reason);
}

static int manifest_renew(const struct files_place *place, struct store_job *job)
{
	struct files_directory model;
	int directory, code = files_model_open(place, job->directory, &model, &job->reason);

	if (!code)
		code = checkpoint_open(place, model.fd, job, &directory);
	if (!code) {
		code = files_manifest_replace(place, directory, job->save.manifest, manifest_end(&job->save), &job->reason);
		place->calls->close(directory);
	}
	if (!code)
		store_job_touch(job, job->directory);
	files_directory_close(place, &model);
	return code;
}

int files_save(const struct files_place *place, struct store_job *job)
{
	const int code = job->save.as == SAVE_MANIFEST ? manifest_renew(place, job) : checkpoint_write(place, job);

	if (!code && job->save.arranges)
		files_arrange_all(place, job);
	return code;
}

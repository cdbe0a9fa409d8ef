/*
 * Lists a model's checkpoints, and removes them. See checkpoint_directory.h.
 */
#include "daemon/io/store/checkpoint_directory.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/average_id.h"
#include "daemon/core/model/generation_text.h"
#include "daemon/core/model/scores.h"
#include "daemon/core/store/job.h"
#include "daemon/io/store/read.h"
#include "daemon/io/store/write.h"
#include "proto/util/array.h"

const char FILES_MARK[] = "keep", FILES_REASON[] = "reason.txt";
const struct files_kind files_checkpoints = { "checkpoints", generation_name_parse };

enum {
	STEPS_TOLD_MAX = 12,
	ASIDE_COUNT_MAX = 9999, /* names of the same second */
};

int files_model_open(const struct files_place *place, const char *name, struct files_directory *model, struct reason *reason)
{
	char path[STORED_NAME_BYTES + 16];

	snprintf(path, sizeof path, "checkpoints/%s", name);
	return files_directory_open(place, path, false, model, reason);
}

/* ---- names ------------------------------------------------------------------------------------------------------- */

/* Whether a text is the prefix and then some numbers, each behind a hyphen. */
static bool is_numbered(const char *text, const char *prefix, int count_min, int count_max)
{
	int count = 0;

	if (strncmp(text, prefix, strlen(prefix)) != 0)
		return false;
	for (text += strlen(prefix); text[0] == '-' && text[1] >= '0' && text[1] <= '9'; count++)
		text += 1 + strspn(text + 1, "0123456789");
	return !*text && count >= count_min && count <= count_max;
}

enum files_entry files_entry_of(const char *name)
{
	const bool is_hidden = name[0] == '.';
	char text[GENERATION_NAME_BYTES];
	struct generation_name checkpoint;
	const char *suffix;

	snprintf(text, sizeof text, "%.*s", (int)sizeof text - 1, name + is_hidden);
	if (!generation_name_parse(text, &checkpoint))
		return FILES_ENTRY_FOREIGN;
	suffix = name + is_hidden + strlen(text);
	if (is_hidden)
		return files_is_temporary_suffix(suffix) ? FILES_ENTRY_UNFINISHED : FILES_ENTRY_FOREIGN;
	if (is_numbered(suffix, ".bad", 1, 2) || is_numbered(suffix, ".old", 1, 2))
		return FILES_ENTRY_DISPLACED;
	if (is_numbered(suffix, ".deleted", 0, 1))
		return FILES_ENTRY_DELETED;
	return *suffix ? FILES_ENTRY_FOREIGN : FILES_ENTRY_CHECKPOINT;
}

static int names_add(struct files_names *names, const struct generation_name *name)
{
	struct generation_name *items = array_grow(names->items, names->count, &names->capacity, sizeof *items);

	if (!items)
		return -ENOMEM;
	names->items = items;
	items[names->count++] = *name;
	return 0;
}

static int names_compare(const void *a, const void *b)
{
	return generation_compare(a, b);
}

struct names_list {
	const struct files_kind *kind;
	struct files_names *names;
};

static int name_take(void *context, const char *text)
{
	const struct names_list *list = context;
	struct generation_name name;

	return list->kind->parse(text, &name) ? names_add(list->names, &name) : 0;
}

int files_names_list(const struct files_place *place, int directory, const struct files_kind *kind,
                     struct files_names *names, struct reason *reason)
{
	struct names_list list = { kind, names };
	int code = files_directory_list(place, directory, kind->path, name_take, &list, reason);

	if (names->count > 0)
		qsort(names->items, names->count, sizeof *names->items, names_compare);
	return code;
}

void files_names_tell(const struct files_names *names, struct reason *reason)
{
	char text[sizeof reason->text] = "";
	size_t shown = names->count < STEPS_TOLD_MAX ? names->count : STEPS_TOLD_MAX, used = 0;

	for (size_t i = 0; i < shown; i++)
		used += (size_t)snprintf(text + used, sizeof text - used, "%s%" PRIu64, i == 0 ? "" : ", ",
		                         names->items[names->count - 1 - i].step);
	if (names->count == 0)
		reason_set(reason, 0, "nothing");
	else if (names->count > shown)
		reason_set(reason, 0, "steps %s and %zu older ones", text, (size_t)names->count - shown);
	else
		reason_set(reason, 0, "step%s %s", names->count == 1 ? "" : "s", text);
}

/* ---- whose they are ---------------------------------------------------------------------------------------------- */

/* The text of a checkpoint's manifest, to be freed. */
static int manifest_load(const struct files_place *place, int directory, const struct generation_name *checkpoint, char **ret_text,
                         size_t *ret_bytes, struct reason *reason)
{
	char name[GENERATION_NAME_BYTES];
	int inner, code;

	generation_name_write(checkpoint, name);
	code = files_directory_open_in(place, directory, name, false, &inner, reason);
	if (code)
		return code;
	code = files_manifest_read(place, inner, ret_text, ret_bytes, reason);
	place->calls->close(inner);
	return code;
}

int files_summary_read(const struct files_place *place, int directory, const struct generation_name *checkpoint,
		       struct generation_summary *ret_summary, struct reason *reason)
{
	char *text = NULL;
	size_t bytes = 0;
	int code = manifest_load(place, directory, checkpoint, &text, &bytes, reason);

	if (!code)
		code = generation_parse(text, bytes, ret_summary, NULL, reason);
	free(text);
	return code;
}

int files_run_id_read(const struct files_place *place, int directory, const struct generation_name *checkpoint,
                       uint64_t *ret_average_id, struct reason *reason)
{
	struct generation_summary summary = { .average_id = 0 };
	const int code = files_summary_read(place, directory, checkpoint, &summary, reason);

	if (!code)
		*ret_average_id = average_id_of(summary.average_id, summary.model);
	return code;
}

int files_checkpoint_decode(const struct files_place *place, int directory, const struct generation_name *name,
                          struct generation *ret_manifest, struct reason *reason)
{
	char *text = NULL;
	size_t bytes = 0;
	int code = manifest_load(place, directory, name, &text, &bytes, reason);

	if (!code)
		code = generation_decode(text, bytes, ret_manifest, reason);
	free(text);
	return code;
}

int files_manifest_replace(const struct files_place *place, int directory, const char *text, size_t bytes, struct reason *reason)
{
	char temporary[FILES_TEMPORARY_NAME_BYTES];
	const struct files_content content = {FILES_MANIFEST, (const uint8_t *)text, bytes, NULL};
	const struct files_calls *calls = place->calls;
	int code;

	files_temporary_name(place, FILES_MANIFEST, temporary);
	/* A crash may have left a new manifest half-written. */
	if (calls->unlinkat(directory, temporary, 0) != 0 && errno != ENOENT)
		return files_failed(place, reason, "cannot remove the leftover temporary file", temporary);
	code = files_file_write(place, directory, temporary, &content, reason);
	if (!code)
		code = files_claim_check(place, reason);
	if (!code && calls->renameat(directory, temporary, directory, FILES_MANIFEST) != 0)
		code = files_failed(place, reason, "cannot rename", FILES_MANIFEST);
	if (code) {
		(void)calls->unlinkat(directory, temporary, 0);
		return files_claim_check(place, reason) != 0 ? STATUS_EBUSY : code;
	}
	if (files_synchronise(place, directory) != 0)
		return files_failed(place, reason, "cannot sync the directory of", FILES_MANIFEST);
	return 0;
}

/* The manifest with an id before its "files". NULL: out of memory, or it is not as emad writes it. */
static char *identified_text(char *text, size_t *bytes, uint64_t id)
{
	struct generation_file files[PROFILE_COUNT_MAX];
	struct generation_summary summary;
	const size_t end = generation_text_cut(text, *bytes);
	char *identified;

	if (!end || generation_parse(text, *bytes, &summary, NULL, NULL) != 0 || !(identified = malloc(*bytes + 64 + GENERATION_END_BYTES_MAX)))
		return NULL;
	for (uint32_t i = 0; i < summary.file_count; i++)
		files[i] = (struct generation_file){ summary.files[i].profile, summary.files[i].bytes, summary.files[i].checksum };
	*bytes = (size_t)sprintf(identified, "%.*s,\"average_id\":%" PRIu64, (int)end, text, id);
	*bytes = generation_text_end(identified, *bytes, files, summary.file_count);
	return identified;
}

int files_checkpoint_identify(const struct files_place *place, int directory, const struct generation_name *name, uint64_t id,
                              struct reason *reason)
{
	char inner_name[GENERATION_NAME_BYTES], *text = NULL, *identified = NULL;
	size_t bytes;
	int inner, code;

	generation_name_write(name, inner_name);
	code = files_directory_open_in(place, directory, inner_name, false, &inner, reason);
	if (code)
		return code;
	code = files_manifest_read(place, inner, &text, &bytes, reason);
	if (!code && !(identified = identified_text(text, &bytes, id)))
		code = reason_set(reason, -ENOMEM, "%s", status_text(-ENOMEM));
	if (!code)
		code = files_manifest_replace(place, inner, identified, bytes, reason);
	place->calls->close(inner);
	free(identified);
	free(text);
	return code;
}

/* Replaces the manifest of a checkpoint by one that names the same files. */
static int manifest_rewrite(const struct files_place *place, int directory, const struct generation_name *name,
			    struct generation *manifest, struct reason *reason)
{
	struct generation_file files[PROFILE_COUNT_MAX];
	char inner_name[GENERATION_NAME_BYTES], *text;
	size_t bytes;
	int inner, code;

	generation_name_write(name, inner_name);
	code = files_directory_open_in(place, directory, inner_name, false, &inner, reason);
	if (code)
		return code;
	for (uint32_t p = 0; p < manifest->profile_count; p++) {
		const struct generation_profile *at = &manifest->profiles[p];

		files[p] = (struct generation_file){at->profile.name, at->file_bytes, at->file_checksum};
	}
	manifest->agent = "emad";
	text = generation_encode(manifest, &bytes);
	if (text)
		bytes = generation_text_end(text, bytes, files, manifest->profile_count);
	code = text ? files_manifest_replace(place, inner, text, bytes, reason) : -ENOMEM;
	place->calls->close(inner);
	free(text);
	return code;
}

int files_checkpoint_scores_set(const struct files_place *place, int directory, const struct generation_name *name,
				struct scores *scores, struct reason *reason)
{
	struct generation *manifest = calloc(1, sizeof *manifest);
	int code = manifest ? files_checkpoint_decode(place, directory, name, manifest, reason) : -ENOMEM;

	if (!code && !scores_equal(manifest->facts.scores, scores)) {
		scores_destroy(manifest->facts.scores);
		manifest->facts.scores = scores;
		code = manifest_rewrite(place, directory, name, manifest, reason);
		manifest->facts.scores = NULL;
	}
	if (manifest)
		generation_finish(manifest);
	free(manifest);
	return code;
}

static int score_add(struct model_facts *facts, struct job_save *save, struct reason *reason)
{
	const struct best_score *given = &save->score;
	struct scores *scores = facts_scores(facts);
	const enum score_direction direction = scores_direction(scores, given->name);
	struct score score = {
		.name = given->name,
		.profile = given->profile,
		.step = given->step,
		.version = given->version,
		.value = given->value,
		.is_lower_better = given->is_undirected ? direction == SCORE_LOWER : given->is_lower_better,
		.is_undirected = given->is_undirected && direction == SCORE_UNKNOWN,
	};
	bool has_changed;
	int code = scores ? scores_put(scores, &score, &has_changed, reason) : -ENOMEM;

	if (!code && save->writer != 0 && !scores_keep(scores, given->step))
		code = scores_note_kept(scores, given->step, save->writer);
	facts->evaluated |= facts->provisional;
	save->is_best = scores_best(scores, given->name, &score) && score.step == given->step &&
			strcmp(score.profile, given->profile) == 0;
	return code;
}

int files_checkpoint_score_add(const struct files_place *place, int directory, struct job_save *save,
			       struct reason *reason)
{
	struct generation *manifest = calloc(1, sizeof *manifest);
	int code = manifest ? files_checkpoint_decode(place, directory, &save->name, manifest, reason) : -ENOMEM;

	if (!code)
		code = score_add(&manifest->facts, save, reason);
	if (!code)
		code = manifest_rewrite(place, directory, &save->name, manifest, reason);
	if (manifest)
		generation_finish(manifest);
	free(manifest);
	return code;
}

int files_checkpoint_rescore(const struct files_place *place, int directory, const struct generation_name *name,
			     const struct generation_name *later, struct reason *reason)
{
	struct generation *other = calloc(1, sizeof *other);
	struct scores *scores = NULL;
	int code = other ? files_checkpoint_decode(place, directory, later, other, reason) : -ENOMEM;

	if (!code && !scores_are_empty(other->facts.scores)) {
		scores = scores_copy_ahead(other->facts.scores, &other->facts.lineage, name->step, later->step);
		code = scores ? files_checkpoint_scores_set(place, directory, name, scores, reason) : -ENOMEM;
	}
	scores_destroy(scores);
	if (other)
		generation_finish(other);
	free(other);
	return code;
}

/* ---- what stays and what goes ------------------------------------------------------------------------------------ */

bool files_is_marked(const struct files_place *place, int parent, const char *name)
{
	struct reason ignored;
	int directory, mark;
	bool marked;

	if (files_directory_open_in(place, parent, name, false, &directory, &ignored) != 0)
		return true;
	mark = place->calls->openat(directory, FILES_MARK, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0);
	marked = mark >= 0 || errno != ENOENT;
	if (mark >= 0)
		place->calls->close(mark);
	place->calls->close(directory);
	return marked;
}

int files_checkpoint_mark(const struct files_place *place, int parent, const struct generation_name *checkpoint, bool marks,
                          struct reason *reason)
{
	const int flags = O_WRONLY | O_CREAT | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC;
	char name[GENERATION_NAME_BYTES];
	int directory, mark, code;

	generation_name_write(checkpoint, name);
	code = files_directory_open_in(place, parent, name, false, &directory, reason);
	if (code)
		return code;
	if (marks) {
		mark = place->calls->openat(directory, FILES_MARK, flags, 0600);
		if (mark >= 0)
			place->calls->close(mark);
		else
			code = files_failed(place, reason, "cannot create", FILES_MARK);
	} else if (place->calls->unlinkat(directory, FILES_MARK, 0) != 0 && errno != ENOENT) {
		code = files_failed(place, reason, "cannot remove", FILES_MARK);
	}
	if (!code && files_synchronise(place, directory) != 0)
		code = files_failed(place, reason, "cannot sync the directory of", FILES_MARK);
	place->calls->close(directory);
	return code;
}

int files_name_aside(const struct files_place *place, int directory, const char *name, char *aside)
{
	const size_t bytes = strlen(aside);

	for (int i = 2; place->calls->renameat(directory, name, directory, aside) != 0; i++) {
		if ((errno != ENOTEMPTY && errno != EEXIST && errno != ENOTDIR && errno != EISDIR) || i > ASIDE_COUNT_MAX)
			return -1;
		snprintf(aside + bytes, FILES_ASIDE_NAME_BYTES - bytes, "-%d", i);
	}
	return 0;
}

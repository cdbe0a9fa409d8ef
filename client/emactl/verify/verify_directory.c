/*
 * Finds the checkpoints and kept averages in a directory, and checks each. See verify_directory.h.
 *
 * The contents of a directory say what it is. One with a manifest.json is a checkpoint, one with directories named STEP-VERSION a
 * model's, one with "checkpoints" or "snapshots" a state directory. Other directories and links are not followed.
 */
#include "client/emactl/verify/verify_directory.h"

#include "client/emactl/terminal/answer.h"
#include "client/emactl/terminal/format_number.h"
#include "client/emactl/terminal/table.h"
#include "client/emactl/verify/verify_file.h"
#include "client/runs/best_score.h"
#include "client/stored/stored_run.h"
#include "proto/format/generation.h"
#include "proto/system/user_settings.h"
#include "proto/util/name.h"

#include <dirent.h>
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

enum { PATH_BYTES_MAX = 4096, DEPTH_MAX = 64 };

enum kind { KIND_CHECKPOINT, KIND_AVERAGE };

/* What was found out about one checkpoint or kept average. */
struct finding {
	const char *path;
	enum kind kind;
	bool aside;     /* the daemon has set it aside as damaged */
	bool has_facts; /* model, step and version are known */
	char model[MODEL_NAME_BYTES_MAX + 1];
	struct generation_name name;
	uint64_t bytes;
	int code;
	struct reason reason;
};

struct walk {
	const struct emactl *emactl;
	struct progress progress;
	struct table *table; /* owned; NULL with --json and --quiet */
	uint64_t found_count, damaged_count, aside_count;
	int status; /* the exit status of the first failure */
	int code;   /* an error that ends the walk */
	struct reason reason;
};

bool verify_is_directory(const char *path)
{
	struct stat facts;

	return stat(path, &facts) == 0 && S_ISDIR(facts.st_mode);
}

/* Whether the path is a directory, and no link to one. */
static bool is_own_directory(const char *path)
{
	struct stat facts;

	return lstat(path, &facts) == 0 && S_ISDIR(facts.st_mode);
}

static bool is_there(const char *path)
{
	struct stat facts;

	return lstat(path, &facts) == 0;
}

/* Joins "directory/name". False: the path is too long. */
static bool path_join(char *path, const char *directory, const char *name)
{
	return snprintf(path, PATH_BYTES_MAX, "%s/%s", directory, name) < PATH_BYTES_MAX;
}

/* ---- one thing ------------------------------------------------------------------------------------------------ */

static void finding_print(struct walk *walk, const struct finding *at)
{
	const char *state = at->aside ? "quarantined" : at->code ? "damaged" : "intact";

	table_cell(walk->table, at->aside ? TABLE_WARN : at->code ? TABLE_BAD : TABLE_GOOD, "%s", state);
	table_cell(walk->table, TABLE_PLAIN, "%s", at->path);
	if (at->has_facts) {
		table_cell(walk->table, TABLE_PLAIN, "%s", at->model);
		table_cell(walk->table, TABLE_PLAIN, "%" PRIu64, at->name.step);
		table_cell(walk->table, TABLE_PLAIN, "%" PRIu64, at->name.version);
	} else {
		for (int i = 0; i < 3; i++)
			table_cell(walk->table, TABLE_PLAIN, "-");
	}
	table_cell(walk->table, TABLE_PLAIN, "%s", format_bytes(at->bytes).text);
	table_cell(walk->table, TABLE_PLAIN, "%s", at->code ? at->reason.text : "");
}

static json_t *finding_answer(const struct finding *at)
{
	const bool has_facts = at->has_facts;

	return json_pack("{s:o, s:s, s:b, s:b, s:o, s:o, s:o, s:o, s:o}",
	                 "path", answer_text(at->path), "kind", at->kind == KIND_CHECKPOINT ? "checkpoint" : "average",
	                 "is_good", !at->code, "aside", at->aside, "reason", answer_text(at->code ? at->reason.text : NULL),
	                 "model", answer_text(has_facts ? at->model : NULL),
	                 "step", has_facts ? answer_number(at->name.step) : json_null(),
	                 "version", has_facts ? answer_number(at->name.version) : json_null(),
	                 "bytes", answer_number(at->bytes));
}

static void finding_take(struct walk *walk, const struct finding *at)
{
	progress_end(&walk->progress);
	walk->found_count++;
	walk->aside_count += at->aside;
	walk->damaged_count += at->code && !at->aside;
	if (at->code && !at->aside && !walk->status)
		walk->status = output_exit_status(at->code);
	if (walk->emactl->is_json)
		output_answer(walk->emactl, finding_answer(at));
	else if (walk->table)
		finding_print(walk, at);
}

static const char *metadata_text(const struct safetensors *contents, const char *key)
{
	for (uint32_t i = 0; i < contents->metadata_count; i++)
		if (strcmp(contents->metadata[i].key, key) == 0)
			return contents->metadata[i].value;
	return "";
}

/* ---- checkpoints ---------------------------------------------------------------------------------------------- */

static int manifest_read(const char *directory, struct generation_summary *ret_summary, uint64_t *ret_bytes,
                         struct reason *reason)
{
	char path[PATH_BYTES_MAX];
	struct stat facts;
	char *text;
	int code;

	*ret_bytes = 0;
	if (!path_join(path, directory, "manifest.json"))
		return reason_set(reason, -ENAMETOOLONG, "its path is too long");
	if (lstat(path, &facts) != 0)
		return reason_set(reason, errno == ENOENT ? STATUS_ECORRUPT : -errno, "manifest.json: %s", strerror(errno));
	if (!S_ISREG(facts.st_mode))
		return reason_set(reason, STATUS_ECORRUPT, "the checkpoint is damaged: manifest.json is not a file");
	code = stored_manifest_text_read(path, &text, ret_bytes, reason);
	if (!code)
		code = generation_parse(text, *ret_bytes, ret_summary, NULL, reason);
	free(text);
	return code;
}

/* Removes the path from the beginning of a sentence, because the output has it in another place. */
static void path_leave_out(struct reason *reason, const char *path)
{
	const char *name = input_file_name(path);
	const size_t bytes = strlen(name);

	if (strncmp(reason->text, name, bytes) == 0 && strncmp(reason->text + bytes, ": ", 2) == 0)
		memmove(reason->text, reason->text + bytes + 2, strlen(reason->text + bytes + 2) + 1);
}

/* Puts the file's name in front of the sentence. */
static int located(struct reason *reason, const char *name, int code)
{
	struct reason why = *reason;

	return reason_set(reason, code, "%s: %.400s", name, why.text);
}

/* Compares one file with what the manifest says of it. */
static int file_compare(struct walk *walk, const struct finding *at, const struct generation_summary *summary,
                        uint32_t index, uint64_t *ret_bytes, struct reason *reason)
{
	struct verification file = {0};
	char path[PATH_BYTES_MAX], name[GENERATION_FILE_NAME_BYTES];
	uint64_t checksum = 0;
	int code;

	generation_file_name(summary->files[index].profile, name);
	if (!path_join(path, at->path, name))
		return reason_set(reason, -ENAMETOOLONG, "its path is too long");
	code = verification_run(&file, path, &walk->progress, reason);
	path_leave_out(reason, path);
	*ret_bytes = file.source.file_bytes;
	if (code == -ENOENT)
		code = reason_set(reason, STATUS_ECORRUPT, "it is missing");
	else if (file.source.fd >= 0 && file.source.file_bytes != summary->files[index].bytes)
		code = reason_set(reason, STATUS_ECORRUPT,
				  "the file is damaged: it has %" PRIu64 " bytes, but the checkpoint's manifest.json "
				  "says %" PRIu64,
		                  file.source.file_bytes, summary->files[index].bytes);
	if (!code || (code == STATUS_ECORRUPT && file.source.fd >= 0 &&
	              file.source.file_bytes == summary->files[index].bytes)) {
		struct reason why;
		int error = verification_checksum(&file, &checksum, &why);

		/* A wrong checksum is reported rather than bad values: both are there if the disk has damaged the file. */
		if (error)
			code = error, *reason = why, path_leave_out(reason, path);
		else if (checksum != summary->files[index].checksum)
			code = reason_set(reason, STATUS_ECORRUPT,
			                  "the file is damaged: its checksum is not the one that it was saved with");
	}
	verification_finish(&file);
	return code ? located(reason, name, code) : 0;
}

static void checkpoint_verify(struct walk *walk, const char *path, const struct generation_name *name, bool aside)
{
	struct finding at = {.path = path, .kind = KIND_CHECKPOINT, .aside = aside, .reason = {""}};
	struct generation_summary summary;
	uint64_t bytes = 0;

	progress_begin(&walk->progress, !walk->emactl->is_json && !walk->emactl->is_quiet);
	at.code = manifest_read(path, &summary, &at.bytes, &at.reason);
	if (!at.code) {
		at.has_facts = true;
		strcpy(at.model, summary.model);
		at.name = summary.name;
		if (name && generation_compare(name, &summary.name) != 0)
			at.code = reason_set(&at.reason, STATUS_ECORRUPT,
			                     "this checkpoint is unusable, because its manifest.json belongs to "
			                     "another checkpoint: the directory was renamed, or files were mixed up");
	}
	for (uint32_t i = 0; at.has_facts && i < summary.file_count; i++) {
		struct reason reason = {""};
		int code = file_compare(walk, &at, &summary, i, &bytes, &reason);

		at.bytes += bytes;
		if (code && !at.code) {
			at.code = code;
			at.reason = reason;
		}
	}
	/* The daemon may have removed an old checkpoint meanwhile, which is no damage. */
	if (at.code && !is_there(path)) {
		progress_end(&walk->progress);
		return;
	}
	if (aside && !at.code)
		at.code = reason_set(&at.reason, STATUS_ECORRUPT,
		                     "this checkpoint is readable now, but the daemon found it damaged earlier and "
		                     "will not resume from it");
	finding_take(walk, &at);
}

/* ---- directories ---------------------------------------------------------------------------------------------- */

/* Calls `each` for all names in a directory, in alphabetical order. */
static void names_walk(struct walk *walk, const char *directory, int depth,
                       void (*each)(struct walk *walk, const char *path, const char *name, int depth))
{
	char path[PATH_BYTES_MAX];
	struct dirent **names;
	int count = depth < DEPTH_MAX ? scandir(directory, &names, NULL, alphasort) : 0;

	if (count < 0) {
		if (errno == ENOENT)
			return;
		walk->code = -errno;
		reason_set(&walk->reason, walk->code,
		           "%.300s: the directory cannot be listed: %s", directory, strerror(errno));
		return;
	}
	for (int i = 0; i < count; i++) {
		if (!walk->code && names[i]->d_name[0] != '.' && path_join(path, directory, names[i]->d_name))
			each(walk, path, names[i]->d_name, depth);
		free(names[i]);
	}
	if (depth < DEPTH_MAX)
		free(names);
}

static void generation_walk(struct walk *walk, const char *path, const char *name, int depth)
{
	struct generation_name generation;
	uint64_t aside_s;

	(void)depth;
	if (!is_own_directory(path))
		return;
	if (generation_name_parse(name, &generation))
		checkpoint_verify(walk, path, &generation, false);
	else if (generation_aside_parse(name, &generation, &aside_s))
		checkpoint_verify(walk, path, &generation, true);
}

/* Whether a node has the version of a step that a run keeps, also under a name that another run's version has displaced. */
static bool has_version(const struct stored_node *node, const char *version)
{
	const uint64_t step = strtoull(strrchr(version, '@') + 1, NULL, 10);
	char directory[GENERATION_DIRECTORY_BYTES], path[PATH_BYTES_MAX];
	struct stored_checkpoints found = {.items = NULL};
	struct paths entries = {.items = NULL};
	bool is_there;

	generation_directory_write(version, directory);
	if (path_join(path, node->path, "checkpoints"))
		(void)paths_list(&entries, path, NULL);
	for (uint64_t i = 0; i < entries.count; i++) {
		const char *name = path_name(entries.items[i]);

		if (strncmp(name, directory, strlen(directory)) == 0 && strchr("%", name[strlen(directory)]))
			(void)stored_checkpoints_list(&found, entries.items[i], NULL);
	}
	is_there = found.count > 0 || stored_node_scored(node, step);
	stored_checkpoints_finish(&found);
	paths_finish(&entries);
	return is_there;
}

/* Names the best versions that the newest checkpoint in STATE_DIR/checkpoints/MODEL lists, and that are not there. */
static void best_versions_verify(struct walk *walk, const char *path, const char *model)
{
	char state[PATH_BYTES_MAX];
	struct stored_node node = {.path = NULL};
	const struct stored_run run = {.model = model, .nodes = &node, .node_count = 1};
	json_t *scores = NULL, *versions, *metric;
	const char *version;

	/* A DDP node's copy leaves its best versions to rank 0's run. */
	if (path_join(state, path, "../..") && stored_node_init(&node, state, model) == 0 && node.head && !node.head->mark.is_copy) {
		node.role = ROLE_CURRENT;
		scores = stored_run_scores(&run);
	}
	versions = best_score_versions(scores);
	json_object_foreach(versions, version, metric)
	{
		struct finding at = {.path = path, .kind = KIND_CHECKPOINT};

		if (has_version(&node, version))
			continue;
		at.code = reason_set(&at.reason, STATUS_ECORRUPT, "%s, the version with the best %s, is missing", version,
		                     json_string_value(metric));
		finding_take(walk, &at);
	}
	json_decref(versions);
	json_decref(scores);
	stored_node_finish(&node);
}

/* Looks into the directory of a model, or of one of its archived runs. */
static void model_walk(struct walk *walk, const char *path, const char *name, int depth)
{
	const char *suffix = strstr(name, "%%old-");
	char model[MODEL_NAME_BYTES_MAX + 1], own[GENERATION_DIRECTORY_BYTES];

	snprintf(own, sizeof(own), "%.*s", suffix ? (int)(suffix - name) : (int)sizeof(own) - 1, name);
	if (!generation_directory_parse(own, model) || !is_own_directory(path))
		return;
	if (!suffix)
		best_versions_verify(walk, path, model);
	names_walk(walk, path, depth + 1, generation_walk);
}

static void average_walk(struct walk *walk, const char *path, const char *name, int depth)
{
	struct finding at = {.path = path, .kind = KIND_AVERAGE, .reason = {""}};
	struct verification file = {0};

	if (is_own_directory(path)) {
		names_walk(walk, path, depth + 1, average_walk);
		return;
	}
	if (!name_ends(name, ".safetensors"))
		return;
	progress_begin(&walk->progress, !walk->emactl->is_json && !walk->emactl->is_quiet);
	at.code = verification_run(&file, path, &walk->progress, &at.reason);
	path_leave_out(&at.reason, path);
	at.bytes = file.source.file_bytes;
	if (file.contents) {
		at.has_facts = true;
		snprintf(at.model, sizeof(at.model), "%s", metadata_text(file.contents, "emad.model"));
		at.name.step = safetensors_metadata_number(file.contents, "emad.step");
		at.name.version = safetensors_metadata_number(file.contents, "emad.version");
	}
	verification_finish(&file);
	if (at.code == -ENOENT)
		progress_end(&walk->progress);
	else
		finding_take(walk, &at);
}

static void state_walk(struct walk *walk, const char *path)
{
	char part[PATH_BYTES_MAX];

	if (path_join(part, path, "checkpoints"))
		names_walk(walk, part, 0, model_walk);
	if (path_join(part, path, "snapshots"))
		names_walk(walk, part, 0, average_walk);
}

static void node_walk(struct walk *walk, const char *path, const char *name, int depth)
{
	(void)depth;
	if (strncmp(name, USER_NODE_DIRECTORY, strlen(USER_NODE_DIRECTORY)) == 0 && verify_is_directory(path))
		state_walk(walk, path);
}

static void directory_walk(struct walk *walk, const char *path)
{
	char part[PATH_BYTES_MAX];
	const char *last = strrchr(path, '/');
	struct generation_name name;
	bool is_named;

	last = last ? last + 1 : path;
	is_named = generation_name_parse(last, &name);
	if (is_named || (path_join(part, path, "manifest.json") && is_there(part))) {
		checkpoint_verify(walk, path, is_named ? &name : NULL, false);
		return;
	}
	names_walk(walk, path, 0, generation_walk);
	if (strcmp(last, "checkpoints") == 0)
		names_walk(walk, path, 0, model_walk);
	if (strcmp(last, "snapshots") == 0)
		names_walk(walk, path, 0, average_walk);
	state_walk(walk, path);
	names_walk(walk, path, 0, node_walk);
}

/* Tells programs that nothing could be verified at a path. */
static json_t *nothing_answer(const char *path, const char *reason)
{
	return json_pack("{s:o, s:n, s:b, s:b, s:o, s:n, s:n, s:n, s:i}",
	                 "path", answer_text(path), "kind", "is_good", false, "aside", false, "reason", answer_text(reason),
	                 "model", "step", "version", "bytes", 0);
}

static int walk_finish(struct walk *walk, const char *path)
{
	const struct emactl *emactl = walk->emactl;
	int code = 0;

	if (!walk->code && walk->found_count == 0)
		walk->code = reason_set(&walk->reason, STATUS_EARGUMENT,
		                        "%.200s: this directory has no checkpoint and no EMA snapshot. Pass the "
		                        "daemon's state directory (usually ~/.local/state/emad), or a model's or "
		                        "checkpoint's directory in it",
		                        path);
	if (walk->code && emactl->is_json)
		output_answer(emactl, nothing_answer(path, walk->reason.text));
	if (walk->table && walk->found_count > 0)
		code = table_print(walk->table, stdout, emactl->is_colour);
	table_destroy(walk->table);
	/* The report and the error may go to the same place: this keeps them in order. */
	fflush(stdout);
	if (code)
		return output_error(emactl, code, "not enough memory to print the report");
	if (walk->code)
		return output_error(emactl, walk->code, "%s", walk->reason.text);
	if (walk->damaged_count > 0) {
		(void)output_error(emactl, EMAD_ECORRUPT, "%s: %" PRIu64 " of %" PRIu64 " damaged", path, walk->damaged_count,
		                   walk->found_count);
		return walk->status;
	}
	if (!emactl->is_json && !emactl->is_quiet) {
		table_write_safe(stdout, path);
		printf(": good");
		if (walk->aside_count > 0)
			printf(", except for %" PRIu64 " that the daemon already found damaged and does not use",
			       walk->aside_count);
		putchar('\n');
	}
	return 0;
}

int verify_directory(const struct emactl *emactl, const char *path, bool is_last)
{
	static const struct table_column COLUMNS[] = {{"STATE", false}, {"PATH", false},   {"MODEL", false}, {"STEP", true},
	                                              {"VERSION", true}, {"SIZE", true}, {"REASON", false}};
	const bool prints = !emactl->is_json && !emactl->is_quiet;
	struct walk walk = {.emactl = emactl, .reason = {""}};
	char plain[PATH_BYTES_MAX];
	size_t bytes = strlen(path);
	int status;

	while (bytes > 1 && path[bytes - 1] == '/')
		bytes--;
	if (bytes >= sizeof(plain))
		return output_error(emactl, -ENAMETOOLONG, "%.100s...: the path is too long", path);
	snprintf(plain, sizeof(plain), "%.*s", (int)bytes, path);
	if (prints)
		walk.table = table_create(COLUMNS, sizeof(COLUMNS) / sizeof(COLUMNS[0]));
	directory_walk(&walk, plain);
	status = walk_finish(&walk, plain);
	if (!is_last && prints)
		putchar('\n');
	return status;
}

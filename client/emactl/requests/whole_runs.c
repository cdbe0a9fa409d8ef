/*
 * Adds what the other nodes have stored to the answers of the local daemon. See whole_runs.h.
 */
#include "client/emactl/requests/whole_runs.h"

#include "client/connection/error.h"
#include "client/connection/own_daemon.h"
#include "client/emactl/requests/ask.h"
#include "client/runs/spread_run.h"
#include "client/stored/stored_run.h"
#include "proto/util/shell_word.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

/* ---- list -------------------------------------------------------------------------------------------------------- */

static const char *name_of(const json_t *row)
{
	const char *name = json_string_value(json_object_get(row, "model"));

	return name ? name : "";
}

/* Counts the tensors and parameters of the whole model. The row stays as it is if a shard is missing. */
static void model_measure(const struct shared_home *home, json_t *row)
{
	const struct stored_request request = {.model = name_of(row)};
	struct warnings warnings = {""};
	struct safetensors *contents;
	struct stored_version version;
	struct joined_files *files;
	struct reason ignored = {""};
	uint64_t total = 0;

	if (stored_version_find(home->path, &request, &version, &warnings, &ignored) != 0)
		return;
	if (joined_files_open(&version.files, false, NULL, &files, &contents, &ignored) == 0) {
		for (uint32_t i = 0; i < contents->entry_count; i++) {
			uint64_t count = 1;

			for (uint32_t d = 0; d < contents->entries[i].dimension_count; d++)
				count *= contents->entries[i].extents[d];
			total += count;
		}
		json_object_set_new(row, "tensors", answer_number(contents->entry_count));
		json_object_set_new(row, "parameters", answer_number(total));
		joined_files_close(files);
		safetensors_destroy(contents);
	}
	shard_files_finish(&version.files);
}

/* Adds the disk usage of the other nodes to a row. `copies` has the rows of the run's DDP copies, or is NULL. */
static void disk_measure(const struct shared_home *home, json_t *row, const json_t *copies)
{
	const uint64_t own_archived = (uint64_t)json_integer_value(json_object_get(row, "aside_bytes"));
	struct stored_usage usage = {.bytes = 0};

	/*
	 * Copies have hard links to the run's own files, so scan those first to count each file once. Their sizes are
	 * then taken from the daemon, which knows which are archived.
	 */
	if (copies)
		stored_usage_add(&usage, home->path, name_of(row));
	usage.bytes = (uint64_t)json_integer_value(json_object_get(row, "disk_bytes"));
	usage.archived_bytes = own_archived;
	for (size_t i = 0; i < json_array_size(copies); i++)
		stored_usage_add(&usage, home->path, name_of(json_array_get(copies, i)));
	for (uint64_t i = 0; i < home->nodes.count; i++)
		stored_usage_add(&usage, home->nodes.items[i], name_of(row));
	json_object_set_new(row, "disk_bytes", answer_number(usage.bytes));
	json_object_set_new(row, "aside_bytes", answer_number(usage.archived_bytes));
	/* Only each node's daemon knows what is spare there. */
	json_object_set_new(row, "spare_bytes", json_null());
	json_object_set_new(row, "spare_snapshot_bytes", json_null());
	stored_usage_finish(&usage);
}

/* Removes the rows of DDP copies from `rows`. Returns an object that maps a run's name to its copies' rows. */
static json_t *copies_take(const struct shared_home *home, json_t *rows, const char *only)
{
	char original[MODEL_NAME_BYTES_MAX + 1];
	json_t *copies = json_object();

	for (size_t i = json_array_size(rows); i-- > 0;) {
		const char *name = name_of(json_array_get(rows, i));
		bool is_listed = false;

		if (only && (strncmp(name, only, strlen(only)) != 0 || strcmp(name, only) == 0))
			continue;
		if (!shared_home_is_copy(home, name, original))
			continue;
		for (size_t j = 0; j < json_array_size(rows) && !is_listed; j++)
			is_listed = strcmp(name_of(json_array_get(rows, j)), original) == 0;
		if (is_listed && !json_object_get(copies, original))
			json_object_set_new(copies, original, json_array());
		if (json_array_append(json_object_get(copies, original), json_array_get(rows, i)) == 0)
			json_array_remove(rows, i);
	}
	return copies;
}

static void rows_combine(struct emad_client *client, const struct shared_home *home, json_t *rows, const char *only)
{
	json_t *copies = copies_take(home, rows, only);
	struct paths sharded = shared_home_sharded_list(home);

	for (size_t i = 0; i < json_array_size(rows); i++) {
		json_t *row = json_array_get(rows, i);
		const json_t *own_copies = json_object_get(copies, name_of(row));
		const bool has_shards = stored_entries_have(&sharded, name_of(row));
		struct reason ignored = {""};
		struct spread spread;

		if ((only && strcmp(name_of(row), only) != 0) || !(has_shards || own_copies))
			continue;
		disk_measure(home, row, own_copies);
		if (spread_find(client, home, name_of(row), -1, &spread, &ignored) != 0)
			continue;
		if (spread.is_sharded && spread.is_joinable)
			model_measure(home, row);
	}
	paths_finish(&sharded);
	json_decref(copies);
}

int whole_runs_list(struct emad_client *client, const char *only, int timeout_ms, char **ret_json)
{
	const int code = emad_list_json(client, timeout_ms, ret_json);
	struct shared_home home;
	json_error_t complaint;
	json_t *answer = NULL;

	if (code)
		return code;
	if (spread_home_init(&home, client) == 0 && home.path && (home.nodes.count > 0 || strstr(*ret_json, "+rank")))
		answer = fields_parse(*ret_json, &complaint);
	if (answer) {
		rows_combine(client, &home, json_object_get(answer, "models"), only);
		free(*ret_json);
		*ret_json = json_dumps(answer, JSON_COMPACT);
	}
	json_decref(answer);
	shared_home_finish(&home);
	return *ret_json ? 0 : error_report(-ENOMEM, &(struct reason){""});
}

/* ---- reading ----------------------------------------------------------------------------------------------------- */

static bool daemon_has_whole(const struct emactl *emactl, struct emad_client *client, const char *model)
{
	static const char *const none[1];
	const struct emad_view_options options = {.timeout_ms = emactl->timeout_ms, .tensors = none};
	struct emad_view *view = NULL;
	const bool is_whole =
		emad_view_open_with(client, model, NULL, &options, &view) == 0 && !spread_view_is_shard(view);

	emad_view_close(view);
	return is_whole;
}

int whole_runs_reopen(const struct emactl *emactl, const char *model, struct emad_client **client)
{
	struct emactl from = *emactl;
	char *directory = NULL;
	const int code = emad_run_directory(*client, model, emactl->timeout_ms, &directory);
	int status = code ? output_library_error(emactl, code) : 0;

	if (directory && !daemon_has_whole(emactl, *client, model)) {
		emad_client_close(*client);
		*client = NULL;
		from.directory = directory;
		status = ask_connect(&from, client);
	}
	free(directory);
	return status;
}

void whole_runs_note(const struct emactl *emactl)
{
	const struct command_option *options = emactl->command->options;
	const char *model = emactl->argument_count > 0 ? emactl->arguments[0] : NULL;
	bool is_from_omitted = false;
	struct own_daemon own;

	for (size_t i = 0; options && options[i].name; i++)
		is_from_omitted |= strcmp(options[i].name, "from") == 0 && !emactl->values[i];
	if (!is_from_omitted || client_model_check(model, NULL) != 0)
		return;
	if (daemon_url_named(emactl->url) || own_daemon_find(&own, NULL) != 0)
		return;
	if (!stored_node_exists(own.state_dir, model) && stored_run_exists(own.state_dir, model))
		output_warning(emactl, "this run is stored in subdirectories of the state directory: add --from %s",
			       shell_word(own.state_dir).text);
}

/*
 * Compares the daemon's current run with what the other nodes have stored under its name. See spread_run.h.
 */
#include "client/runs/spread_run.h"

#include "client/connection/error.h"
#include "client/connection/own_daemon.h"
#include "client/connection/reports.h"
#include "client/stored/stored_run.h"
#include "proto/format/json_text.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

static const uint64_t ANY_STEP = NO_STEP - 1;

int spread_home_init(struct shared_home *home, const struct emad_client *client)
{
	char connected[RUNTIME_DIR_BYTES], found[RUNTIME_DIR_BYTES];
	struct own_daemon own;

	*home = (struct shared_home){.path = NULL};
	if (!client->is_found || !client->address->runtime_dir[0] || own_daemon_find(&own, NULL) != 0)
		return 0;
	/* The process may have chosen another state directory since it has opened the client. */
	(void)user_directory_of(client->address->runtime_dir, connected);
	(void)user_directory_of(own.runtime_dir, found);
	return strcmp(connected, found) == 0 ? shared_home_init(home, own.state_dir) : 0;
}

static bool is_shard(const json_t *attributes)
{
	return member_number(json_object_get(attributes, "emad.nodes"), "nodes", 1) > 1;
}

/* Returns a view's attributes, which the caller releases, or NULL. */
static json_t *attributes_of(struct emad_view *view)
{
	json_t *attributes;

	(void)json_text_parse_optional(emad_view_metadata(view, "emad.attributes"), &attributes);
	return attributes;
}

bool spread_view_is_shard(struct emad_view *view)
{
	json_t *attributes = attributes_of(view);
	const bool found = is_shard(attributes);

	json_decref(attributes);
	return found;
}

/*
 * Returns the last step that a version and a checkpoint have in common, ANY_STEP if they are of the same launch, or
 * NO_STEP if they share none.
 */
static uint64_t shared_step(const json_t *attributes, const struct stored_checkpoint *checkpoint)
{
	struct lineage lineage;

	shard_lineage_get(attributes, &lineage);
	if (!checkpoint || lineage.count == 0)
		return NO_STEP;
	return lineage_shared(&lineage, &checkpoint->job, ANY_STEP);
}

/* ---- finding the run --------------------------------------------------------------------------------------------- */

/* Requests the run's report, but only if the run is in memory, because `show` would otherwise load it. */
static int live_show(struct emad_client *client, const char *model, int timeout_ms, json_t **ret_shown,
		     struct reason *reason)
{
	json_t *list;
	int code = run_report_request(run_row_json, client, model, timeout_ms, &list);

	if (code == 0 && strcmp(member_string(run_list_row(list, model), "state"), "memory") == 0)
		code = run_report_request(emad_summary_json, client, model, timeout_ms, ret_shown);
	json_decref(list);
	return code == 0 || code == STATUS_ENOMODEL ? 0 : reason_set(reason, code, "%s", emad_error());
}

/*
 * Describes a run from its files and from `shown`, the daemon's report, which may be NULL. If `is_damaged` is set, the
 * nodes' roles are unknown. The run then counts as joinable, so that readers open the directories and report the
 * damage.
 */
static struct spread spread_of(const struct stored_run *run, bool is_damaged, const json_t *shown)
{
	const json_t *attributes = json_object_get(shown, "attributes");
	const struct stored_node *first = NULL;
	struct spread spread = {.is_sharded = false};
	bool has_others = false;

	for (uint32_t i = 0; i < run->node_count; i++) {
		const struct stored_node *node = &run->nodes[i];

		if (strcmp(node->path, run->directory) == 0)
			first = node;
		else
			has_others |= node->role != ROLE_UNRELATED || !node->head;
	}
	if (first && first->head && first->head->job.count > 0) {
		spread.is_sharded = first->head->mark.node_count > 1;
		spread.is_joinable = (has_others || spread.is_sharded) && (is_damaged || first->role != ROLE_UNRELATED);
	}
	/* The daemon's report takes precedence, because the files may still be those of the previous run. */
	if (shown) {
		spread.is_sharded = is_shard(attributes);
		spread.is_joinable = spread.is_joinable && shared_step(attributes, first->head) != NO_STEP;
	}
	return spread;
}

int spread_find(struct emad_client *client, const struct shared_home *home, const char *model, int timeout_ms,
		struct spread *ret_spread, struct reason *reason)
{
	char *const *nodes = home->nodes.items;
	struct stored_run run;
	bool has_name = false;
	json_t *shown = NULL;
	int code;

	*ret_spread = (struct spread){.is_sharded = false};
	for (uint64_t i = 0; i < home->nodes.count && !has_name; i++)
		has_name = stored_node_exists(nodes[i], model) || stored_claim_exists(nodes[i], model);
	if (!has_name)
		return 0;
	code = live_show(client, model, timeout_ms, &shown, reason);
	if (code)
		return code;
	code = stored_run_open(&run, home->path, model, NULL);
	if (code != -ENOMEM)
		*ret_spread = spread_of(&run, code != 0, shown);
	stored_run_close(&run);
	json_decref(shown);
	return code == -ENOMEM ? code : 0;
}

/* Checks the arguments of a public call, and finds the run. The caller calls shared_home_finish in any case. */
static int call_begin(struct emad_client *client, struct shared_home *home, const char *model, int timeout_ms,
		      struct spread *ret_spread, struct reason *reason)
{
	int code = client_check(client, reason);

	*home = (struct shared_home){.path = NULL};
	if (code == 0)
		code = client_model_check(model, reason);
	if (code == 0)
		code = spread_home_init(home, client);
	return code ? code : spread_find(client, home, model, timeout_ms, ret_spread, reason);
}

int emad_run_directory(struct emad_client *client, const char *model, int timeout_ms, char **ret_directory)
{
	const char *at = model ? strrchr(model, '@') : NULL;
	const bool has_step = at && at > model && !at[1 + strspn(at + 1, "0123456789")];
	char name[MODEL_NAME_BYTES_MAX + 1];
	struct reason reason = {""};
	struct shared_home home;
	struct spread spread;
	int code;

	if (!ret_directory)
		return error_report(reason_set(&reason, STATUS_EARGUMENT, "ret_directory is NULL"), &reason);
	code = call_begin(client, &home, model, timeout_ms, &spread, &reason);
	if (code == 0 && !spread.is_joinable && has_step) {
		(void)snprintf(name, sizeof(name), "%.*s", (int)(at - model), model);
		code = spread_find(client, &home, name, timeout_ms, &spread, &reason);
	}
	*ret_directory = NULL;
	if (code == 0 && spread.is_joinable) {
		*ret_directory = home.path;
		home.path = NULL;
	}
	shared_home_finish(&home);
	return error_report(code, &reason);
}

/* ---- rollback ---------------------------------------------------------------------------------------------------- */

/*
 * Opens a view without tensors of the archived run with the id `run`, or of the newest if that is "". Returns NULL on
 * failure, which the rollback itself will then report.
 */
static struct emad_view *archived_open(struct emad_client *client, const char *model, const char *run, int timeout_ms)
{
	static const char *const none[1];
	const struct emad_view_options options = {.timeout_ms = timeout_ms, .tensors = none};
	struct emad_view *view = NULL;
	json_t *history, *row;
	size_t i;

	(void)run_report_request(emad_runs_json, client, model, timeout_ms, &history);
	json_array_foreach(json_object_get(history, "archived"), i, row)
	{
		if (strncasecmp(member_string(row, "id"), run, strlen(run)) == 0) {
			(void)emad_view_open_with(client, member_string(row, "model"), NULL, &options, &view);
			break;
		}
	}
	json_decref(history);
	return view;
}

/*
 * Returns whether restoring an archived run would bring back one shard without the others. It checks whether the
 * shard's launch is still current on node 1, because every sharded job has that node.
 */
static bool is_lone_shard(struct emad_client *client, const struct shared_home *home, const char *model,
			  const char *run, int timeout_ms)
{
	struct stored_node node;
	struct emad_view *view = NULL;
	json_t *attributes;
	bool is_lone;

	if (stored_node_init(&node, home->nodes.items[0], model) == 0 && node.head)
		view = archived_open(client, model, run, timeout_ms);
	attributes = view ? attributes_of(view) : NULL;
	is_lone = is_shard(attributes) && shared_step(attributes, node.head) != ANY_STEP;
	json_decref(attributes);
	emad_view_close(view);
	stored_node_finish(&node);
	return is_lone;
}

int emad_rollback_check(struct emad_client *client, const char *model, const char *run, int timeout_ms)
{
	struct reason reason = {""};
	struct shared_home home;
	struct spread spread;
	int code = call_begin(client, &home, model, timeout_ms, &spread, &reason);
	const bool may_restore_shard = run && home.nodes.count > 0;

	if (code == 0 &&
	    (spread.is_sharded || (may_restore_shard && is_lone_shard(client, &home, model, run, timeout_ms))))
		code = reason_set(
			&reason, STATUS_EMANIFEST,
			"this run of '%s' is sharded over several nodes, so it cannot be rolled back. Resume the job "
			"from an earlier checkpoint instead",
			model);
	shared_home_finish(&home);
	return error_report(code, &reason);
}

/*
 * Removes or prunes a name at the client's daemon. In a shared state directory that includes the other nodes' shards
 * and copies (spread_run.h). It asks a daemon of each node's directory to delete the files, so that the usual rules for
 * claims and marked checkpoints apply.
 */
#include "client/runs/remove.h"

#include "client/connection/error.h"
#include "client/connection/own_daemon.h"
#include "client/daemon_leave.h"
#include "client/connection/reports.h"
#include "client/runs/spread_run.h"
#include "proto/system/user_settings.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct removal {
	struct emad_client *client;
	const char *model;
	int timeout_ms;
	struct shared_home home;
	json_t *list;           /* owned; the daemon's models before the removal; NULL: the name has no copies */
	struct request request; /* without the model */
	bool has_removed;       /* At least one daemon has removed something. */
	uint64_t freed_bytes;   /* the memory, or after a prune the disk space, that the daemons have freed */
	struct reason reason;
};

typedef int removal_step(struct removal *removal, struct emad_client *client, const char *name);

static int name_remove(struct removal *removal, struct emad_client *client, const char *name)
{
	const int64_t deadline_ms = client_deadline(client_timeout(client, removal->timeout_ms));
	struct request request = removal->request;
	struct client_answer answer;
	int code;

	request_set(&request, model, text_of(name));
	request_set(&request, client, client->id);
	code = client_ask(client, &request, deadline_ms, &answer, &removal->reason);
	if (code)
		return code;
	removal->has_removed = true;
	removal->freed_bytes += answer.reply.freed_bytes;
	client_answer_finish(&answer);
	return 0;
}

/* Requests the list of all models, because a request for one name does not show other daemons' claims. */
static int list_ask(struct removal *removal, struct emad_client *client, json_t **ret_list)
{
	const int code = run_list_request(client, removal->timeout_ms, ret_list);

	return code ? reason_set(&removal->reason, code, "%s", emad_error()) : 0;
}

/* Returns STATUS_EBUSY if a job on this or another host is using the name. */
static int idle_check(struct removal *removal, struct emad_client *client, const char *name)
{
	const bool is_listed = client == removal->client && removal->list;
	json_t *list = NULL;
	int code = is_listed ? 0 : list_ask(removal, client, &list);
	const json_t *row = run_list_row(is_listed ? removal->list : list, name);
	const char *host = json_string_value(json_object_get(row, "node"));

	if (host || member_number(row, "ranks_attached", 0) > 0)
		code = reason_set(&removal->reason, STATUS_EBUSY,
				  "'%s' is in use on %s, so nothing was deleted: wait for that job to end",
				  removal->model, host ? host : "this host");
	json_decref(list);
	return code;
}

static int node_visit(struct removal *removal, uint32_t node, removal_step *step)
{
	struct emad_client *client;
	struct own_daemon own;
	const bool was_running = own_daemon_find_node(node, &own, NULL) == 0 && own_daemon_pid(&own);
	char url[32];
	int code;

	(void)snprintf(url, sizeof(url), "node://%" PRIu32, node);
	code = emad_client_open(url, -1, &client);
	if (code)
		return reason_set(&removal->reason, code, "%s", emad_error());
	code = step(removal, client, removal->model);
	emad_client_close(client);
	/*
	 * Stop a daemon that was started only for this call, or a login node would keep one for each node of the job.
	 */
	if (!was_running)
		(void)daemon_leave_node(node, removal->timeout_ms);
	return code;
}

static bool has_files(const char *directory, const char *model)
{
	struct stored_usage usage = {.bytes = 0};

	stored_usage_add(&usage, directory, model);
	stored_usage_finish(&usage);
	return usage.bytes > 0;
}

/* Calls `step` for each DDP copy of the name, and for the name in each node's directory that `is_wanted` accepts. */
static int others_visit(struct removal *removal, bool (*is_wanted)(const char *, const char *), removal_step *step)
{
	const json_t *rows = json_object_get(removal->list, "models");
	char original[MODEL_NAME_BYTES_MAX + 1];
	const struct paths *nodes = &removal->home.nodes;
	int code = 0;

	for (size_t i = 0; i < json_array_size(rows) && (code == 0 || code == STATUS_ENOMODEL); i++) {
		const char *name = member_string(json_array_get(rows, i), "model");
		const bool is_alike = strncmp(name, removal->model, strlen(removal->model)) == 0;

		if (is_alike && shared_home_is_copy(&removal->home, name, original) &&
		    strcmp(original, removal->model) == 0)
			code = step(removal, removal->client, name);
	}
	for (uint64_t i = 0; i < nodes->count && (code == 0 || code == STATUS_ENOMODEL); i++)
		if (is_wanted(nodes->items[i], removal->model))
			code = node_visit(removal, user_state_dir_node(nodes->items[i]), step);
	return code == STATUS_ENOMODEL ? 0 : code;
}

/* Removes the other nodes' shards and copies. If any node still trains the run, it deletes nothing and fails. */
static int others_remove(struct removal *removal)
{
	const struct shared_home *home = &removal->home;
	bool has_others = shared_home_may_have_copies(home, removal->model);
	int code = has_others ? list_ask(removal, removal->client, &removal->list) : 0;

	if (code)
		return code;
	for (uint64_t i = 0; i < home->nodes.count && !has_others; i++)
		has_others = stored_claim_exists(home->nodes.items[i], removal->model) ||
			     has_files(home->nodes.items[i], removal->model);
	if (!has_others)
		return 0;
	code = idle_check(removal, removal->client, removal->model);
	if (code == 0)
		code = others_visit(removal, stored_claim_exists, idle_check);
	return code ? code : others_visit(removal, has_files, name_remove);
}

static int removal_run(struct removal *removal)
{
	int code = client_check(removal->client, &removal->reason);

	if (code == 0)
		code = client_model_check(removal->model, &removal->reason);
	if (code == 0)
		code = spread_home_init(&removal->home, removal->client);
	/* Remove the name itself last, so that the run is still listed if the removal is interrupted. */
	if (code == 0 && removal->home.path)
		code = others_remove(removal);
	if (code == 0)
		code = name_remove(removal, removal->client, removal->model);
	shared_home_finish(&removal->home);
	json_decref(removal->list);
	return error_report(code == STATUS_ENOMODEL && removal->has_removed ? 0 : code, &removal->reason);
}

int remove_check(struct emad_client *client, const char *model, int timeout_ms)
{
	struct removal removal = {client, model, timeout_ms, .request = {.operation = OP_REMOVE}};

	request_set(&removal.request, dry_run, true);
	return removal_run(&removal);
}

int remove_spares(struct emad_client *client, const char *model, const struct prune_options *options,
		  uint64_t *ret_freed_bytes)
{
	struct removal removal = {client, model, options->timeout_ms, .request = {.operation = OP_PRUNE}};
	int code;

	request_set(&removal.request, dry_run, options->is_dry_run);
	request_set(&removal.request, snapshots, options->takes_snapshots);
	code = removal_run(&removal);
	*ret_freed_bytes = removal.freed_bytes;
	return code;
}

int emad_remove(struct emad_client *client, const char *model, int timeout_ms, uint64_t *ret_freed_bytes)
{
	struct removal removal = {client, model, timeout_ms, .request = {.operation = OP_REMOVE}};
	const int code = removal_run(&removal);

	if (code == 0 && ret_freed_bytes)
		*ret_freed_bytes = removal.freed_bytes;
	return code;
}

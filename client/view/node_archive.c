/*
 * Searches each daemon's archived runs for the shard that matches the first daemon's. See node_archive.h.
 */
#include "client/view/node_archive.h"

#include "client/connection/nodes.h"
#include "client/join/shard.h"
#include "client/connection/reports.h"
#include "client/view/remote_view.h"

#include <stdio.h>
#include <string.h>

/* An archived run is read as "run42/net@run-0123456789abcdef", and its kept versions with "@STEP" after that. */
static const char RUN_INFIX[] = "@run-";

struct version {
	struct shard_mark mark;
	uint64_t step;
};

struct lookup {
	const struct request *request;
	int64_t deadline_ms;
	struct node_name *names;
	struct node_name model; /* the name without "@run-ID" and "@STEP" */
	const char *suffix;     /* "@STEP", or "" */
	struct version first;
};

bool node_name_is_kept(const char *name)
{
	const char *at = strrchr(name, '@');

	return at && at[1] && at[1 + strspn(at + 1, "0123456789")] == '\0';
}

static int version_read(const struct lookup *lookup, struct emad_client *node, const char *name,
			struct version *ret_version, struct reason *reason)
{
	struct request request = *lookup->request;
	const struct safetensors *contents;
	struct remote_lease *lease = NULL;
	struct shard shard;
	int code;

	request_set(&request, model, text_of(name));
	request_set(&request, client, node->id);
	code = remote_lease_open(node, &request, lookup->deadline_ms, &lease, reason);
	if (code == 0)
		code = remote_lease_header(lease, &contents, reason);
	if (code == 0)
		code = shard_init(&shard, name, contents, reason);
	if (code == 0)
		*ret_version = (struct version){shard.mark, remote_lease_facts(lease)->step};
	remote_lease_close(lease);
	return code;
}

/*
 * Finds a daemon's archived run whose mark matches the first daemon's. It prefers one that ends at the same step,
 * because one launch may have abandoned steps several times.
 */
static int name_find(struct emad_client *node, uint32_t index, void *context, struct reason *reason)
{
	const struct lookup *lookup = context;
	struct node_name *found = &lookup->names[index], name;
	struct version version;
	json_t *history, *row;
	size_t i;
	const int code = run_report_request(emad_runs_json, node, lookup->model.text, -1, &history);

	if (code && code != STATUS_ENOMODEL)
		return reason_set(reason, code, "%s", emad_error());
	json_array_foreach(json_object_get(history, "archived"), i, row)
	{
		const char *run = member_string(row, "model");

		if (snprintf(name.text, sizeof(name.text), "%s%s", run, lookup->suffix) >= (int)sizeof(name.text))
			continue;
		if (version_read(lookup, node, name.text, &version, NULL) != 0 ||
		    !shard_marks_match(&lookup->first.mark, &version.mark))
			continue;
		if (!found->text[0] || version.step == lookup->first.step)
			*found = name;
		if (version.step == lookup->first.step)
			break;
	}
	json_decref(history);
	return 0;
}

int node_names_find(struct emad_client *client, const struct request *request, int64_t deadline_ms,
		    struct node_name *ret_names, struct reason *reason)
{
	struct lookup lookup = {.request = request, .deadline_ms = deadline_ms, .names = ret_names};
	const char *name = ret_names->text, *infix;
	const struct node_name unknown = {""};
	struct reason cause = {""};
	int code;

	client_text_copy(request->model, ret_names->text, sizeof(ret_names->text));
	infix = strstr(name, RUN_INFIX);
	for (uint32_t i = 1; i < client->node_count; i++)
		ret_names[i] = infix ? unknown : ret_names[0];
	if (!infix)
		return 0;
	memcpy(lookup.model.text, name, (size_t)(infix - name));
	lookup.suffix = strchrnul(infix + 1, '@');
	code = version_read(&lookup, client->nodes[0], name, &lookup.first, &cause);
	if (code)
		return node_failure(client->nodes[0], code, &cause, reason);
	return lookup.first.mark.node_count > 1 ? nodes_ask(client, 1, name_find, &lookup, reason) : 0;
}

/*
 * Sends a request to the daemons of several nodes in parallel, with a thread for each. See nodes.h.
 */
#include "client/connection/nodes.h"

#include "client/connection/wait.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

struct asking {
	struct emad_client *node;
	uint32_t index;
	node_task *task;
	void *context;
	pthread_t thread;
	bool has_thread;
	int code;
	struct reason reason;
};

bool client_joins(const struct emad_client *client)
{
	return client->node_count > 0 || client->directory;
}

struct emad_client *client_first_node(struct emad_client *client)
{
	return client && client->node_count > 0 ? client->nodes[0] : client;
}

int nodes_refuse(const struct emad_client *client, struct reason *reason)
{
	if (client->directory)
		return reason_set(
			reason, STATUS_EARGUMENT,
			"this operation needs a daemon, but was given a state directory: pass the daemon's address "
			"instead");
	return reason_set(
		reason, STATUS_EARGUMENT,
		"this operation takes one daemon, not a list: run it once for each daemon. For posthoc and tune, "
		"pass --from DIR instead, where DIR holds all nodes' state directories");
}

int node_failure(const struct emad_client *node, int code, const struct reason *cause, struct reason *reason)
{
	const char *url = node->address->url, *text = cause->text[0] ? cause->text : status_text(code);

	if (strstr(text, url))
		return reason_set(reason, code, "%s", text);
	return reason_set(reason, code, "%s: %s", url, text);
}

static void *asking_run(void *argument)
{
	struct asking *asking = argument;

	asking->code = asking->task(asking->node, asking->index, asking->context, &asking->reason);
	return NULL;
}

static bool is_waiting(int code)
{
	return code == STATUS_ENOVERSION || code == STATUS_ETIMEOUT;
}

int nodes_ask(struct emad_client *client, uint32_t first, node_task *task, void *context, struct reason *reason)
{
	struct asking *askings = calloc(client->node_count, sizeof(*askings));
	const struct asking *failed = NULL;
	int code = 0;

	if (!askings)
		return -ENOMEM;
	for (uint32_t i = client->node_count; i-- > first;) {
		struct asking *asking = &askings[i];

		*asking = (struct asking){.node = client->nodes[i], .index = i, .task = task, .context = context};
		asking->has_thread =
			i > first && wait_thread_start(&asking->thread, "emad-nodes", asking_run, asking) == 0;
		if (!asking->has_thread)
			asking_run(asking);
	}
	for (uint32_t i = first; i < client->node_count; i++) {
		if (askings[i].has_thread)
			pthread_join(askings[i].thread, NULL);
		if (askings[i].code && (!failed || (is_waiting(failed->code) && !is_waiting(askings[i].code))))
			failed = &askings[i];
	}
	if (failed)
		code = node_failure(failed->node, failed->code, &failed->reason, reason);
	free(askings);
	return code;
}

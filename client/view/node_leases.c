/*
 * Asks all daemons in rounds until their leases are of one step, and then chooses the shards. See node_leases.h.
 */
#include "client/view/node_leases.h"

#include "client/connection/nodes.h"
#include "client/connection/wait.h"
#include "client/view/node_archive.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

enum {
	ADVANCE_MS = 1000, /* how long to wait for a step that a daemon has not reached */
	/* Idle leases are renewed this often, because they could expire while other nodes' shards are read. */
	RENEW_MS = 2000,
};

/* Holds the state of the search for a common step. It owns its arrays, which have an element for each daemon. */
struct agreement {
	struct emad_client *client;
	struct node_name *names;
	struct remote_lease **held; /* An element is NULL if that daemon does not have the version. */
	/* The leases of the current round replace those in `held` only if all daemons succeed. */
	struct remote_lease **offered;
	struct request request; /* the request of the current round */
	int64_t deadline_ms;    /* the deadline of the current round */
};

/* Records the lowest and the highest leased step, and which daemons have them. */
struct spread {
	uint32_t low_node, high_node;
	uint64_t low, high;
};

static uint64_t step_of(const struct remote_lease *lease)
{
	return remote_lease_facts(lease)->step;
}

/* ---- a common step ----------------------------------------------------------------------------------------------- */

static int lease_ask(struct emad_client *node, uint32_t index, void *context, struct reason *reason)
{
	struct agreement *agreement = context;
	const struct remote_lease *held = agreement->held[index];
	char *name = agreement->names[index].text;
	struct request request = agreement->request;
	int code;

	if (!name[0] || (held && request.present & REQUEST_HAS(step) && step_of(held) == request.step))
		return 0;
	request_set(&request, model, text_of(name));
	request_set(&request, client, node->id);
	code = remote_lease_open(node, &request, agreement->deadline_ms, &agreement->offered[index], reason);
	/*
	 * A node that has joined the run later lacks the earlier best versions. Skip it here: shards_select fails if a
	 * shard is really missing.
	 */
	if (code == STATUS_ENOMODEL && !held && node_name_is_kept(name)) {
		name[0] = '\0';
		return 0;
	}
	return code;
}

static int round_run(struct agreement *agreement, struct reason *reason)
{
	const int code = nodes_ask(agreement->client, 0, lease_ask, agreement, reason);

	for (uint32_t i = 0; i < agreement->client->node_count; i++) {
		if (code == 0 && agreement->offered[i]) {
			remote_lease_close(agreement->held[i]);
			agreement->held[i] = agreement->offered[i];
		} else {
			remote_lease_close(agreement->offered[i]);
		}
		agreement->offered[i] = NULL;
	}
	return code;
}

/*
 * Asks all daemons for `step`, or also for a later one unless `is_exact` is set. If a daemon has no such version, it
 * keeps the previous leases and still returns 0.
 */
static int step_ask(struct agreement *agreement, uint64_t step, bool is_exact, int timeout_ms, struct reason *reason)
{
	struct request *request = &agreement->request;
	struct reason cause = {""};
	int code;

	request->present &= ~(REQUEST_HAS(step) | REQUEST_HAS(min_step) | REQUEST_HAS(to_keep));
	if (is_exact)
		request_set(request, step, step);
	else
		request_set(request, min_step, step);
	request_set(request, timeout_ms, (uint64_t)timeout_ms);
	agreement->deadline_ms = client_deadline(timeout_ms);
	code = round_run(agreement, &cause);
	if (code == 0 || code == STATUS_ENOVERSION || code == STATUS_ETIMEOUT)
		return 0;
	return reason_set(reason, code, "%s", cause.text);
}

static struct spread spread_of(const struct agreement *agreement)
{
	struct spread spread = {.low = UINT64_MAX};

	for (uint32_t i = 0; i < agreement->client->node_count; i++) {
		if (agreement->held[i] && step_of(agreement->held[i]) < spread.low) {
			spread.low = step_of(agreement->held[i]);
			spread.low_node = i;
		}
		if (agreement->held[i] && step_of(agreement->held[i]) > spread.high) {
			spread.high = step_of(agreement->held[i]);
			spread.high_node = i;
		}
	}
	return spread;
}

static bool is_agreed(const struct agreement *agreement)
{
	const struct spread spread = spread_of(agreement);

	return spread.low >= spread.high;
}

static const char *url_of(const struct agreement *agreement, uint32_t index)
{
	return agreement->client->nodes[index]->address->url;
}

static int shard_read(const struct agreement *agreement, uint32_t index, struct shard *ret_shard, struct reason *reason)
{
	const struct safetensors *contents;
	struct reason cause = {""};
	const int code = remote_lease_header(agreement->held[index], &contents, &cause);

	if (code)
		return node_failure(agreement->client->nodes[index], code, &cause, reason);
	return shard_init(ret_shard, url_of(agreement, index), contents, reason);
}

/*
 * Fails if the daemons with the lowest and the highest step have different runs. Waiting would only turn that into a
 * misleading timeout.
 */
static int runs_check(const struct agreement *agreement, const struct spread *spread, struct reason *reason)
{
	struct shard low, high;
	int code = shard_read(agreement, spread->low_node, &low, reason);

	if (code == 0)
		code = shard_read(agreement, spread->high_node, &high, reason);
	return code == 0 && low.mark.run != high.mark.run ? shards_mismatch(&high, &low, reason) : code;
}

static int advance_ms(int64_t deadline_ms)
{
	return wait_left_ms(deadline_ms) < ADVANCE_MS ? wait_left_ms(deadline_ms) : ADVANCE_MS;
}

/* Replaces leases until all are of one step. Returns STATUS_ETIMEOUT if the deadline passes first. */
static int steps_agree(struct agreement *agreement, int64_t deadline_ms, struct warnings *warnings,
		       struct reason *reason)
{
	uint64_t before = UINT64_MAX; /* the highest step of the last attempt */

	while (!is_agreed(agreement)) {
		const struct spread spread = spread_of(agreement);
		const char *behind = url_of(agreement, spread.low_node), *ahead = url_of(agreement, spread.high_node);
		int code = step_ask(agreement, spread.high, true, advance_ms(deadline_ms), reason);

		if (code || is_agreed(agreement))
			return code;
		code = step_ask(agreement, spread.low, true, wait_left_ms(deadline_ms), reason);
		if (code == 0 && is_agreed(agreement)) {
			warnings_add(warnings,
				     "using step %" PRIu64 ", the newest that all nodes have: %s is at step "
				     "%" PRIu64 ", and %s is behind",
				     spread.low, ahead, spread.high, behind);
			return 0;
		}
		if (code == 0)
			code = runs_check(agreement, &spread, reason);
		if (code == 0 && wait_left_ms(deadline_ms) == 0)
			code = reason_set(reason, STATUS_ETIMEOUT,
					  "the daemons have no step in common: %s is at step %" PRIu64 ", and %s at "
					  "step %" PRIu64 ". Try again, or read a saved step from a directory (--from "
					  "DIR, or dir://DIR) that holds all nodes' state directories",
					  behind, spread.low, ahead, spread.high);
		/*
		 * Training may advance faster than these requests, so ask all daemons for a step that is still to come.
		 */
		if (code == 0)
			code = step_ask(agreement, spread.high + 2 * (before < spread.high ? spread.high - before : 1),
					false, advance_ms(deadline_ms), reason);
		if (code)
			return code;
		before = spread.high;
	}
	return 0;
}

/* ---- the shards -------------------------------------------------------------------------------------------------- */

static int header_fetch(struct emad_client *node, uint32_t index, void *context, struct reason *reason)
{
	struct remote_lease *lease = ((struct agreement *)context)->held[index];
	const struct safetensors *contents;

	(void)node;
	return lease ? remote_lease_header(lease, &contents, reason) : 0;
}

static int shards_check(const struct shard *shards, uint32_t count, struct reason *reason)
{
	for (const struct shard *shard = shards; shard < shards + count; shard++) {
		const bool matches = shard_marks_match(&shards->mark, &shard->mark);
		const bool is_resuming =
			shard->mark.run == shards->mark.run && (shard->mark.is_restored || shards->mark.is_restored);

		if (shard->mark.is_unfinished || (!matches && is_resuming))
			return reason_set(
				reason, STATUS_EREVOKED,
				"the EMA cannot be read yet: it is being resharded after a resume, and %s does not "
				"have its new shard. Try again after the next update. If the job has moved to other "
				"nodes, name their daemons",
				shard->name);
		if (!matches)
			return shards_mismatch(shards, shard, reason);
	}
	return 0;
}

/* Chooses the shards to read. Writes their indices to `chosen`, and their number to *ret_count. */
static int shards_select(const struct shard *shards, uint32_t count, uint32_t *chosen, uint32_t *ret_count,
			 struct reason *reason)
{
	struct reason cause = {""};
	const int code = shards_check(shards, count, reason);

	if (code)
		return code;
	/* If the versions are not marked as shards, as under DDP, choose them all. The join drops duplicates. */
	if (shards->mark.node_count == 1) {
		for (uint32_t i = 0; i < count; i++)
			chosen[i] = i;
		*ret_count = count;
		return 0;
	}
	if (shards_choose(shards, count, shards, chosen, &cause) != 0)
		return reason_set(reason, STATUS_EMANIFEST, "%s: name the daemons of all nodes, as URL,URL",
				  cause.text);
	*ret_count = shards->mark.count;
	return 0;
}

static void facts_take(struct node_leases *leases, const struct agreement *agreement)
{
	bool is_first = true;

	for (uint32_t i = 0; i < agreement->client->node_count; i++) {
		const struct remote_lease *lease = agreement->held[i];

		if (lease && is_first) {
			leases->facts = *remote_lease_facts(lease);
			leases->identity = remote_lease_identity(lease);
			is_first = false;
		} else if (lease && remote_lease_facts(lease)->published_us < leases->facts.published_us) {
			leases->facts.published_us = remote_lease_facts(lease)->published_us;
		}
	}
}

/* Moves the leases of the chosen shards from `agreement` to `leases`. */
static int leases_take(struct node_leases *leases, struct agreement *agreement, struct reason *reason)
{
	const uint32_t node_count = agreement->client->node_count;
	struct shard *shards = calloc((size_t)node_count + 1, sizeof(*shards));
	uint32_t *nodes = calloc((size_t)node_count + 1, sizeof(*nodes)),
		 *chosen = calloc((size_t)node_count + 1, sizeof(*chosen));
	uint32_t count = 0, chosen_count = 0;
	int code =
		shards && nodes && chosen ? nodes_ask(agreement->client, 0, header_fetch, agreement, reason) : -ENOMEM;

	for (uint32_t i = 0; i < node_count && code == 0; i++) {
		if (!agreement->held[i])
			continue;
		nodes[count] = i;
		code = shard_read(agreement, i, &shards[count++], reason);
	}
	if (code == 0 && count == 0)
		code = reason_set(reason, STATUS_ENOMODEL,
				  "none of the daemons has '%.*s': check the name and the addresses",
				  (int)agreement->request.model.count, agreement->request.model.bytes);
	if (code == 0)
		code = shards_select(shards, count, chosen, &chosen_count, reason);
	facts_take(leases, agreement);
	for (; leases->count < chosen_count; leases->count++) {
		const uint32_t node = nodes[chosen[leases->count]];

		leases->shards[leases->count] = shards[chosen[leases->count]];
		leases->items[leases->count] =
			(struct node_lease){agreement->client->nodes[node], agreement->held[node], wait_now_ms()};
		agreement->held[node] = NULL;
	}
	free(chosen);
	free(nodes);
	free(shards);
	return code;
}

int node_leases_open(struct node_leases *leases, struct emad_client *client, const struct request *request,
		     int timeout_ms, struct warnings *warnings, struct reason *reason)
{
	struct agreement agreement = {
		.client = client,
		.names = calloc(client->node_count, sizeof(*agreement.names)),
		.held = calloc(client->node_count, sizeof(*agreement.held)),
		.offered = calloc(client->node_count, sizeof(*agreement.offered)),
		.request = *request,
		.deadline_ms = client_deadline(client_timeout(client, timeout_ms)),
	};
	int code = agreement.names && agreement.held && agreement.offered ? 0 : -ENOMEM;

	*leases = (struct node_leases){
		.items = calloc(client->node_count, sizeof(*leases->items)),
		.shards = calloc(client->node_count, sizeof(*leases->shards)),
	};
	if (!leases->items || !leases->shards)
		code = -ENOMEM;
	if (code == 0)
		code = node_names_find(client, request, agreement.deadline_ms, agreement.names, reason);
	if (code == 0)
		code = round_run(&agreement, reason);
	/* Restart the timeout, because the first round may have spent it waiting for min_step or for a disk. */
	if (code == 0)
		code = steps_agree(&agreement, wait_deadline(timeout_ms < 0 ? client->timeout_ms : timeout_ms),
				   warnings, reason);
	if (code == 0)
		code = leases_take(leases, &agreement, reason);
	if (code == 0)
		code = shards_warn(leases->shards, leases->count, node_leases_read, leases, warnings, reason);
	for (uint32_t i = 0; agreement.held && i < client->node_count; i++)
		remote_lease_close(agreement.held[i]);
	free(agreement.offered);
	free(agreement.held);
	free(agreement.names);
	return code;
}

void node_leases_close(struct node_leases *leases)
{
	for (uint32_t i = 0; i < leases->count; i++)
		remote_lease_close(leases->items[i].lease);
	free(leases->items);
	free(leases->shards);
	leases->items = NULL;
	leases->shards = NULL;
	leases->count = 0;
}

int node_leases_read(void *context, uint32_t index, uint64_t offset, void *bytes, size_t byte_count,
		     struct reason *reason)
{
	struct node_leases *leases = context;
	struct node_lease *item = &leases->items[index];
	struct reason cause = {""};
	const int code = remote_lease_read(item->lease, leases->shards[index].contents->data_offset + offset, bytes,
					   byte_count, &cause);
	const int64_t now_ms = wait_now_ms();

	if (code)
		return node_failure(item->node, code, &cause, reason);
	item->used_ms = now_ms;
	for (item = leases->items; item < leases->items + leases->count; item++) {
		uint8_t first[SAFETENSORS_SIZE_BYTES];

		if (now_ms - item->used_ms < RENEW_MS)
			continue;
		/* A small read renews the lease. Ignore a failure, which matters only if that shard is read again. */
		item->used_ms = remote_lease_read(item->lease, 0, first, sizeof(first), NULL) ? INT64_MAX : now_ms;
	}
	return 0;
}

/*
 * Keeps leases, and copies parts of their versions. See remote_lease.h.
 */
#include "daemon/core/requests/remote_lease.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/model.h"
#include "daemon/core/requests/excerpt.h"
#include "daemon/core/requests/remote_push.h"
#include "daemon/core/requests/stored.h"
#include "daemon/core/store/job.h"

enum {
	LOOK_EVERY_MS = 1000, /* to find out whether a model has given leased memory up */
	FILE_COUNT_MAX = 128, /* that are leased at once: each takes a descriptor */
	JOB_COUNT_MAX = 16,   /* of one lease, so that they do not pile up in front of a disk that hangs */
};

static struct remote_lease *remote_lease_find(const struct service *service, uint64_t number)
{
	LIST_EACH (lease, &service->remote_leases, link)
		if (lease->number == number)
			return lease;
	return NULL;
}

static const struct slot_header *remote_lease_slot(const struct remote_lease *lease)
{
	return (const void *)lease->memory.base;
}

/* Whether the version is still there to be read. */
static bool remote_lease_stands(const struct remote_lease *lease)
{
	return lease->is_file || remote_lease_slot(lease)->fence == lease->fence;
}

/* When a lease ends. If the model has given the memory up, the lease has only its guaranteed time. */
static uint64_t remote_lease_end_ms(const struct service *service, const struct remote_lease *lease)
{
	const struct model *model = service_model(service, lease->model);
	uint64_t guaranteed_ms = lease->since_ms + service->settings.lease_min_ms;

	if (lease->is_file)
		return lease->due_ms;
	if (model && model->state != MODEL_DRAINING && versions_holds(&model->versions, lease->peer, lease->slot))
		return lease->due_ms;
	return guaranteed_ms < lease->due_ms ? guaranteed_ms : lease->due_ms;
}

/* The mapping that another lease has of the segment, or NULL. */
static const struct memory *mapping_find(const struct service *service, uint64_t segment)
{
	LIST_EACH (lease, &service->remote_leases, link)
		if (lease->memory.segment == segment)
			return &lease->memory;
	return NULL;
}

/* All leases of a segment read it through one mapping: one for each would cost page tables for each. */
static int mapping_take(const struct service *service, const struct memory *memory, struct memory *ret_mapping)
{
	const struct memory *shared = mapping_find(service, memory->segment);
	int code = shared ? 0 : service->host.memory_hold(service->host.context, memory, ret_mapping);

	if (shared)
		*ret_mapping = *shared;
	ret_mapping->segment = memory->segment;
	return code;
}

/* Gives back the mapping or the file of a lease that is out of the list, unless another lease shares it. */
static void mapping_release(const struct service *service, struct memory *mapping)
{
	if (!mapping_find(service, mapping->segment))
		service->host.memory_release(service->host.context, mapping);
}

static void remote_lease_end(struct service *service, struct remote_lease *lease)
{
	struct model *model = service_model(service, lease->model);

	if (lease->job_count > 0) {
		lease->due_ms = 0; /* remote_lease_tick tries again */
		return;
	}
	if (model && versions_release(&model->versions, lease->peer) > 0)
		service_mark_changed(service, model);
	LIST_REMOVE(lease, link);
	mapping_release(service, &lease->memory);
	share_end(&lease->share);
	free(lease);
}

static int remote_lease_revoked(struct call *call, uint64_t number)
{
	return reason_set(&call->reason, STATUS_EREVOKED,
	                  "the EMA version that you were reading has expired: open the EMA again to read its newest "
	                  "version. Either an update needed its memory, or you read nothing for %" PRIu64 " ms (view "
	                  "%016" PRIx64 ")",
	                  call->service->settings.keepalive_ms, number);
}

static void lease_reply(struct call *call, const struct remote_lease *lease, const struct excerpt *excerpt)
{
	const struct attachment attachment = { .fd = -1, .body = excerpt->bytes, .body_bytes = excerpt->count };
	struct reply reply = lease->facts;

	call_reply(call, &reply, &attachment);
}

/* A lease of nothing yet, which is not in the list. */
static int remote_lease_create(struct call *call, struct remote_lease **ret_lease)
{
	struct service *service = call->service;
	struct share share;
	struct remote_lease *lease;
	int code = share_begin(&share, &service->shares, &call->exchange->peer);

	if (code)
		return code;
	code = share_take(&share, SHARE_LEASES, 1, REMOTE_LEASE_COUNT_MAX, &call->reason);
	lease = code ? NULL : malloc(sizeof *lease);
	if (!lease) {
		share_end(&share);
		return code ? code : -ENOMEM;
	}
	*lease = (struct remote_lease){
		.number = call->request->lease,
		.peer = PEER_REMOTE_LEASE_FIRST + service->remote_lease_next++,
		.since_ms = call->now->monotonic_ms,
		.due_ms = call->now->monotonic_ms + service->settings.keepalive_ms,
		.share = share,
	};
	*ret_lease = lease;
	return 0;
}

/* Lists a new lease, and tells its reader. */
static void remote_lease_begin(struct call *call, struct remote_lease *lease, const struct excerpt *excerpt)
{
	LIST_INSERT_HEAD(&call->service->remote_leases, lease, link);
	call->service->counters.views_opened++;
	lease_reply(call, lease, excerpt);
}

static void slot_describe(struct remote_lease *lease, const struct version *version)
{
	const struct model *model = version->model;
	const struct geometry *geometry = model_slot_geometry(model, version->slot);
	const struct slot_header *slot = model->versions.slots[version->slot];
	const struct image *image = geometry->images[version->profile];

	lease->model = model->id;
	lease->slot = version->slot;
	lease->region_offset = geometry->region_offsets[version->profile];
	lease->region_bytes = image->image_bytes;
	lease->data_offset = image->data_offset;
	lease->runs = image->runs;
	lease->fence = slot->fence;
	reply_set(&lease->facts, version, slot->version);
	reply_set(&lease->facts, step, slot->step);
	reply_set(&lease->facts, updates, slot->profiles[version->profile].updates);
	reply_set(&lease->facts, decay, slot->profiles[version->profile].decay);
	reply_set(&lease->facts, published_us, slot->published_us);
	reply_set(&lease->facts, average_id, facts_origin(&model->facts));
	reply_set(&lease->facts, branch, model_slot_branch(model, version->slot));
	reply_set(&lease->facts, region_bytes, lease->region_bytes);
	reply_set(&lease->facts, header_bytes,
		  image_header_end((const uint8_t *)slot + lease->region_offset, lease->data_offset));
}

static int slot_lease(struct call *call)
{
	struct service *service = call->service;
	struct remote_lease *lease;
	struct excerpt excerpt;
	struct version version;
	int code = call_version(call, &version);

	if (!code)
		code = remote_lease_create(call, &lease);
	if (code)
		return code;
	slot_describe(lease, &version);
	code = mapping_take(service, model_slot_memory(version.model, version.slot), &lease->memory);
	if (!code) {
		code = versions_lease_slot(&version.model->versions, version.slot, lease->peer,
					   call->now->monotonic_ms);
		if (code)
			mapping_release(service, &lease->memory);
	}
	if (code) {
		share_end(&lease->share);
		free(lease);
		return code;
	}
	excerpt = excerpt_make(call, &version);
	remote_lease_begin(call, lease, &excerpt);
	free(excerpt.bytes);
	return 0;
}

static bool has_room_for_file(const struct service *service)
{
	uint64_t files[FILE_COUNT_MAX];
	uint32_t count = 0;

	LIST_EACH (lease, &service->remote_leases, link) {
		uint32_t i = 0;

		if (!lease->is_file)
			continue;
		while (i < count && files[i] != lease->memory.segment)
			i++;
		files[i] = lease->memory.segment;
		if (i == count && ++count == FILE_COUNT_MAX)
			return false;
	}
	return true;
}

/* STORED_PASS: the version has to come from a slot. */
static int file_lease(struct call *call)
{
	const struct memory *shared;
	struct remote_lease *lease;
	struct job_open *open;
	int code = stored_open(call, true, &open);

	if (code)
		return code;
	shared = mapping_find(call->service, open->identity);
	if (!shared && !has_room_for_file(call->service))
		return reason_set(&call->reason, STATUS_EBUSY,
				  "%d stored versions are being read over the network, which is the limit: try again "
				  "when another reader has finished",
				  FILE_COUNT_MAX);
	code = remote_lease_create(call, &lease);
	if (code)
		return code;
	lease->is_file = true;
	lease->memory =
		shared ? *shared : (struct memory){.segment = open->identity, .fd = open->fd, .fd_read_only = -1};
	if (!shared)
		open->fd = -1;
	lease->facts = stored_facts(open);
	reply_set(&lease->facts, header_bytes, open->header_end);
	lease->region_bytes = lease->facts.region_bytes;
	lease->data_offset = open->data_offset;
	lease->runs = open->runs;
	remote_lease_begin(call, lease, &(struct excerpt){0});
	return 0;
}

int lease_handle(struct call *call)
{
	uint64_t number = call->request->lease;
	struct remote_lease *lease = remote_lease_find(call->service, number);
	int code;

	if (number == 0)
		return reason_set(&call->reason, STATUS_EARGUMENT,
				  "invalid request: 'lease', the id of the view, must not be 0. This is a bug in the "
				  "client");
	if (lease) {
		if (!remote_lease_stands(lease))
			return remote_lease_revoked(call, number);
		lease->due_ms = call->now->monotonic_ms + call->service->settings.keepalive_ms;
		lease_reply(call, lease, &(struct excerpt){0});
		return 0;
	}
	code = file_lease(call);
	return code == STORED_PASS ? slot_lease(call) : code;
}

/* ---- fetching ---------------------------------------------------------------------------------------------------- */

/* What one request fetches. */
struct fetch {
	const struct remote_lease *lease;
	const uint8_t *copied; /* the ranges of a file, one behind the other; NULL: they are in a slot */
	const uint8_t *ranges; /* in the request's body; NULL: there is one range, in its header */
	uint64_t range_count;
	enum dtype wire;
	uint64_t wire_bytes; /* of all ranges */
};

static void range_get(const struct call *call, const struct fetch *fetch, uint64_t index, uint64_t *ret_offset,
                      uint64_t *ret_count)
{
	const uint8_t *pair = fetch->ranges ? fetch->ranges + index * FETCH_RANGE_BYTES : NULL;

	*ret_offset = pair ? range_number_read(pair) : call->request->offset;
	*ret_count = pair ? range_number_read(pair + FETCH_RANGE_BYTES / 2) : call->request->count;
}

/* Checks a range. If it travels in another dtype, it must consist of whole elements. */
static int range_check(struct call *call, const struct fetch *fetch, uint64_t offset, uint64_t count)
{
	const struct remote_lease *lease = fetch->lease;

	if (offset > lease->region_bytes || count > lease->region_bytes - offset)
		return reason_set(&call->reason, STATUS_EARGUMENT,
		                  "invalid request: cannot read %" PRIu64 " bytes at offset %" PRIu64 ": the EMA has "
		                  "only %" PRIu64 ". This is a bug in the client; the EMA is intact",
		                  count, offset, lease->region_bytes);
	if (fetch->wire == RUNS_AS_KEPT)
		return 0;
	if (offset < lease->data_offset || !runs_is_boundary(&lease->runs, offset - lease->data_offset) ||
	    !runs_is_boundary(&lease->runs, offset + count - lease->data_offset))
		return reason_set(&call->reason, STATUS_EARGUMENT,
		                  "invalid request: the %" PRIu64 " bytes at offset %" PRIu64 " do not cover whole "
		                  "tensor elements, so they cannot be converted to another dtype. This is a bug in "
		                  "the client",
		                  count, offset);
	return 0;
}

/* Finds the ranges of a request, and how much they are. */
static int fetch_measure(struct call *call, struct fetch *fetch)
{
	const struct remote_lease *lease = fetch->lease;
	uint64_t offset, count, sum = 0;
	int code;

	fetch->ranges = call->body_bytes > 0 ? call->body : NULL;
	fetch->range_count = fetch->ranges ? call->body_bytes / FETCH_RANGE_BYTES : 1;
	if (fetch->ranges && (call->body_bytes % FETCH_RANGE_BYTES != 0 || fetch->range_count > FETCH_RANGE_COUNT_MAX))
		return reason_set(&call->reason, STATUS_ELIMIT,
		                  "invalid request: the list of ranges to read is malformed or too long: send at "
		                  "most %d ranges, of %d bytes each",
		                  FETCH_RANGE_COUNT_MAX, FETCH_RANGE_BYTES);
	for (uint64_t i = 0; i < fetch->range_count; i++) {
		range_get(call, fetch, i, &offset, &count);
		if (count > CHUNK_BYTES_MAX - sum)
			return reason_set(&call->reason, STATUS_ELIMIT,
			                  "the request is too large: read at most %d bytes at a time",
			                  CHUNK_BYTES_MAX);
		code = range_check(call, fetch, offset, count);
		if (code)
			return code;
		sum += count;
		fetch->wire_bytes += fetch->wire == RUNS_AS_KEPT
					     ? count
					     : runs_wire_bytes(&lease->runs, fetch->wire, offset - lease->data_offset, count);
	}
	if (sum != call->request->count)
		return reason_set(&call->reason, STATUS_EARGUMENT,
		                  "invalid request: count is %" PRIu64 ", but the ranges add up to %" PRIu64 " "
		                  "bytes. This is a bug in the client",
		                  call->request->count, sum);
	return 0;
}

static void fetched(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	struct remote_lease *lease = job->context;

	(void)model;
	if (--lease->job_count == 0 && lease->due_ms <= now->monotonic_ms)
		remote_lease_end(service, lease);
}

static int fetch_submit(struct call *call, struct remote_lease *lease, const struct fetch *fetch)
{
	struct store_job *job;

	if (lease->job_count >= JOB_COUNT_MAX)
		return reason_set(&call->reason, STATUS_EBUSY,
		                  "this EMA version is being read from disk: try again in a moment");
	job = store_job_create(JOB_FETCH, "", NULL);
	if (!job || !(job->fetch.ranges = calloc(fetch->range_count, sizeof *job->fetch.ranges))) {
		store_job_destroy(job);
		return -ENOMEM;
	}
	for (uint64_t i = 0; i < fetch->range_count; i++)
		range_get(call, fetch, i, &job->fetch.ranges[i][0], &job->fetch.ranges[i][1]);
	job->fetch.range_count = fetch->range_count;
	job->fetch.byte_count = call->request->count;
	job->fetch.fd = lease->memory.fd;
	snprintf(job->fetch.key, sizeof job->fetch.key, "%016" PRIx64, lease->memory.segment);
	job->done = fetched;
	job->context = lease;
	lease->job_count++;
	return store_submit_for(call, job);
}

/* Has the ranges read from the lease's file. CALL_WAIT until they are there. */
static int fetch_copy(struct call *call, struct remote_lease *lease, struct fetch *fetch)
{
	const struct store_job *job = NULL;
	const int code = store_result(call, &job);

	if (code || !job)
		return code ? code : fetch_submit(call, lease, fetch);
	if (job->status)
		return reason_set(&call->reason, STATUS_EREVOKED,
				  "this EMA version's file cannot be read any more (%s): open the version again",
				  status_text(job->status));
	fetch->copied = job->fetch.bytes;
	return 0;
}

/* Where a range is. before: the bytes of the ranges in front of it. */
static const uint8_t *range_source(const struct fetch *fetch, uint64_t offset, uint64_t before)
{
	return fetch->copied ? fetch->copied + before
			     : fetch->lease->memory.base + fetch->lease->region_offset + offset;
}

/* Puts the ranges one behind the other, as they travel. */
static void fetch_gather(const struct call *call, const struct fetch *fetch, uint8_t *body)
{
	const struct remote_lease *lease = fetch->lease;
	uint64_t offset, count, done = 0;

	for (uint64_t i = 0; i < fetch->range_count; i++, done += count) {
		range_get(call, fetch, i, &offset, &count);
		if (fetch->wire == RUNS_AS_KEPT) {
			memcpy(body, range_source(fetch, offset, done), count);
			body += count;
			continue;
		}
		runs_narrow(&lease->runs, fetch->wire, offset - lease->data_offset, count,
			    range_source(fetch, offset, done), body);
		body += runs_wire_bytes(&lease->runs, fetch->wire, offset - lease->data_offset, count);
	}
}

static int fetch_reply(struct call *call, const struct fetch *fetch)
{
	struct attachment attachment = {.fd = -1, .body_bytes = fetch->wire_bytes};
	struct reply reply = {0};
	uint8_t *body = NULL;

	/* Nobody writes to a leased slot, and the bytes are copied before the loop does anything else. */
	if (fetch->ranges || fetch->wire != RUNS_AS_KEPT) {
		body = malloc(fetch->wire_bytes + 1);
		if (!body)
			return -ENOMEM;
		fetch_gather(call, fetch, body);
	}
	attachment.body = body ? body : range_source(fetch, call->request->offset, 0);
	call->service->counters.chunks_sent++;
	call_reply(call, &reply, &attachment);
	free(body);
	return 0;
}

int fetch_handle(struct call *call)
{
	struct remote_lease *lease = remote_lease_find(call->service, call->request->lease);
	struct fetch fetch = {.lease = lease};
	int code;

	if (!lease || !remote_lease_stands(lease))
		return remote_lease_revoked(call, call->request->lease);
	code = call_wire(call, &fetch.wire);
	if (!code)
		code = fetch_measure(call, &fetch);
	if (code)
		return code;
	lease->due_ms = call->now->monotonic_ms + call->service->settings.keepalive_ms;
	code = lease->is_file ? fetch_copy(call, lease, &fetch) : 0;
	return code ? code : fetch_reply(call, &fetch);
}

/* ---- ends -------------------------------------------------------------------------------------------------------- */

/* Ends the remote lease of that number, if there is one. */
static void lease_end(struct service *service, uint64_t number)
{
	struct remote_lease *lease = remote_lease_find(service, number);

	/* A lease that has ended before is no error: its end was wanted. */
	if (lease)
		remote_lease_end(service, lease);
}

void remote_lease_tick(struct service *service, const struct instant *now)
{
	/* There may be many leases: look at them only when one may have ended. */
	if (service->remote_leases_due_ms > now->monotonic_ms)
		return;
	service->remote_leases_due_ms = now->monotonic_ms + LOOK_EVERY_MS;
	LIST_EACH (lease, &service->remote_leases, link) {
		const uint64_t end_ms = remote_lease_end_ms(service, lease);

		if (end_ms <= now->monotonic_ms)
			remote_lease_end(service, lease);
		else if (end_ms < service->remote_leases_due_ms)
			service->remote_leases_due_ms = end_ms;
	}
}

uint64_t remote_lease_due_ms(const struct service *service)
{
	return !LIST_EMPTY(&service->remote_leases) ? service->remote_leases_due_ms : UINT64_MAX;
}

void remote_lease_finish(struct service *service)
{
	LIST_EACH (lease, &service->remote_leases, link) {
		LIST_REMOVE(lease, link);
		mapping_release(service, &lease->memory);
		share_end(&lease->share);
		free(lease);
	}
}

int release_handle(struct call *call)
{
	struct reply reply = { 0 };
	int code = 0;

	if (call->request->present & REQUEST_HAS(lease))
		lease_end(call->service, call->request->lease);
	else
		code = remote_release(call);
	if (code)
		return code;
	call_reply(call, &reply, NULL);
	return 0;
}

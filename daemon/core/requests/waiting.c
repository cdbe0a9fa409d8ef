/*
 * The list of waiting requests, oldest first. See waiting.h.
 */
#include "daemon/core/requests/waiting.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/model_list.h"
#include "daemon/core/config/access.h"
#include "daemon/core/model/model.h"
#include "daemon/core/requests/call.h"
#include "daemon/core/requests/interim.h"
#include "daemon/core/requests/rights.h"

enum {
	SPARE_BYTES = 512, /* of a waiting request whose node is kept for the next one */
	PAUSE_MS = 3000,   /* for a client to send its request again after a progress report */
	OPEN_MS_MIN = 900, /* for a reader that waits for no step, but for a file; clients allow a second beyond their timeout */
};

void waiting_init(struct service *service)
{
	TAILQ_INIT(&service->waiting);
	service->waiting_due_ms = UINT64_MAX;
}

void waiting_finish(struct service *service)
{
	TAILQ_EACH (waiting, &service->waiting, link) {
		share_end(&waiting->share);
		free(waiting);
	}
	free(service->waiting_spare);
}

/* A node with that much room, or NULL. */
static struct waiting_request *node_make(struct service *service, size_t bytes)
{
	struct waiting_request *waiting = service->waiting_spare;
	size_t capacity = bytes > SPARE_BYTES ? bytes : SPARE_BYTES;

	if (waiting && bytes <= waiting->capacity)
		service->waiting_spare = NULL;
	else
		waiting = malloc(sizeof *waiting + capacity);
	if (waiting)
		*waiting = (struct waiting_request){.capacity = capacity};
	return waiting;
}

static void node_free(struct service *service, struct waiting_request *waiting)
{
	if (!service->waiting_spare && waiting->capacity == SPARE_BYTES)
		service->waiting_spare = waiting;
	else
		free(waiting);
}

static uint64_t deadline_of(const struct service *service, const struct call *call, const struct request *request)
{
	uint64_t wait_ms = service->settings.wait_max_ms;

	if (request->present & REQUEST_HAS(timeout_ms) && request->timeout_ms < wait_ms)
		wait_ms = request->timeout_ms;
	if (call->opens_file && wait_ms < OPEN_MS_MIN)
		wait_ms = OPEN_MS_MIN;
	return call->now->monotonic_ms + wait_ms;
}

/* Has waiting_tick called in time for the request's deadline and its next progress report. */
static void due_note(struct service *service, const struct waiting_request *waiting)
{
	if (waiting->deadline_ms < service->waiting_due_ms)
		service->waiting_due_ms = waiting->deadline_ms;
	if (!waiting->progress.is_paused && waiting->progress.due_ms < service->waiting_due_ms)
		service->waiting_due_ms = waiting->progress.due_ms;
}

/* Whether the shutdown ends a request's wait. Updates and last checkpoints are finished. */
static bool is_cut_short(const struct call *call, enum operation operation)
{
	const bool awaits_write = operation == OP_CHECKPOINT && call->waits && model_is_available(call->waits) &&
				  call->waits->checkpoint.state != CHECKPOINT_GAVE_UP;

	return call->service->stopping && !awaits_write && message_operations[operation].waits_for != WAITS_FOR_UPDATES;
}

/* Whether one more request of that size may wait, and what it then holds. */
static int share_wait(struct call *call, size_t bytes, struct share *ret_share)
{
	struct service *service = call->service;
	struct share share;
	int code = share_begin(&share, &service->shares, &call->exchange->peer);

	if (code)
		return code;
	code = share_take(&share, SHARE_WAITS, 1, service->settings.waiting_count_max, &call->reason);
	if (!code)
		code = share_take(&share, SHARE_WAIT_BYTES, bytes, service->settings.waiting_bytes_max, &call->reason);
	if (code) {
		service->counters.waits_refused++;
		share_end(&share);
		return code;
	}
	*ret_share = share;
	return 0;
}

/* What of a request matters while it waits. */
static void waiting_fill(struct waiting_request *waiting, const struct call *call, const struct request *request)
{
	const enum waits_for waits_for = message_operations[request->operation].waits_for;

	waiting->exchange = *call->exchange;
	waiting->model = call->waits ? call->waits->id : 0;
	waiting->attach_epoch = waits_for == WAITS_FOR_STAGES ? request->epoch : 0;
	waiting->wants_profiles = waits_for == WAITS_FOR_PROFILES ||
				  (request->operation == OP_REGISTER && request->present & REQUEST_HAS(resume) &&
				   text_equal(request->resume, "adapt"));
	waiting->deadline_ms = deadline_of(call->service, call, request);
	waiting->operation = request->operation;
	waiting->awaited = call->awaited;
	waiting->awaits_claim = call->awaits_claim;
	interim_begin(call->service, call->now, waiting, request);
}

int waiting_add(struct call *call, const struct protocol *protocol, const struct request *request,
		const uint8_t *header, size_t header_bytes)
{
	struct service *service = call->service;
	size_t bytes = header_bytes + call->body_bytes;
	struct waiting_request *waiting;
	struct share share;
	int code;

	if (is_cut_short(call, request->operation))
		return reason_set(&call->reason, STATUS_ESHUTDOWN, "the daemon is shutting down");
	code = share_wait(call, bytes, &share);
	if (code)
		return code;
	waiting = node_make(service, bytes);
	if (!waiting) {
		share_end(&share);
		return -ENOMEM;
	}
	waiting_fill(waiting, call, request);
	waiting->share = share;
	memcpy(waiting->bytes, header, header_bytes);
	if (call->body_bytes > 0)
		memcpy(waiting->bytes + header_bytes, call->body, call->body_bytes);
	waiting->header_bytes = header_bytes;
	waiting->body_bytes = call->body_bytes;
	waiting->protocol = protocol;
	TAILQ_INSERT_TAIL(&service->waiting, waiting, link);
	due_note(service, waiting);
	return 0;
}

/* Takes the waiting request out of the list and frees it. */
static void waiting_drop(struct service *service, struct waiting_request *waiting)
{
	struct model *model = service_model(service, waiting->model);

	/* The model may hold something for the request, and lets go of it. Without a trainer it may be idle now. */
	if (model && (waiting->awaited || !model_has_trainer(model)))
		service_mark_changed(service, model);

	TAILQ_REMOVE(&service->waiting, waiting, link);
	share_end(&waiting->share);
	node_free(service, waiting);
}

void waiting_forget(struct service *service, struct model *model)
{
	if (!model || model->state == MODEL_LOADING || versions_newest(&model->versions))
		return;
	if (model_has_memory(model) && model_was_registered(model))
		return;
	TAILQ_EACH (waiting, &service->waiting, link)
		if (waiting->model == model->id)
			return;
	service_remove(service, model);
}

/* Handles a waiting request again, and drops it if it has been answered. */
static void retry(struct service *service, const struct instant *now, struct waiting_request *waiting)
{
	struct model *model = service_model(service, waiting->model);
	struct call call = {
		.service = service,
		.now = now,
		.body = waiting->bytes + waiting->header_bytes,
		.body_bytes = waiting->body_bytes,
		.exchange = &waiting->exchange,
		.expired = waiting->deadline_ms <= now->monotonic_ms,
		.retried = !waiting->awaits_claim,
		.awaits_claim = waiting->awaits_claim,
		.awaited = waiting->awaited,
	};

	/* The daemon is still finding out what the peer may do. Then waiting_judged goes on. */
	if ((waiting->exchange.peer.refused & ACCESS_ASKED || waiting->progress.is_paused) && !call.expired)
		return;
	if (!waiting->progress.is_paused &&
	    waiting->protocol->handle(&call, waiting->bytes, waiting->header_bytes) == CALL_WAIT) {
		bool ends = is_cut_short(&call, waiting->operation);
		int code = ends ? STATUS_ESHUTDOWN : STATUS_ETIMEOUT;

		if (!call.expired && !ends) {
			waiting->model = call.waits ? call.waits->id : 0;
			waiting->awaited = call.awaited;
			waiting->awaits_claim = call.awaits_claim;
			return;
		}
		reason_set(&call.reason, code,
			   ends ? "the daemon is shutting down" : "the request timed out in the daemon: try again, "
								  "or use a longer timeout");
		waiting->protocol->fail(service, &waiting->exchange, code, &call.reason);
	}
	waiting_drop(service, waiting);
	if (model)
		waiting_forget(service, model);
}

/* Whether a request is the paused one, sent again. It may come over another connection of the same client. */
static bool is_sent_again(const struct call *call, const struct request *request, const struct waiting_request *waiting)
{
	const struct owner sender = owner_of_peer(&call->service->settings, &call->exchange->peer);
	const struct owner before = owner_of_peer(&call->service->settings, &waiting->exchange.peer);

	return request->present & REQUEST_HAS(call_id) && request->call_id == waiting->progress.call_id &&
	       request->operation == waiting->operation && owner_equal(&sender, &before);
}

bool waiting_resume(struct call *call, const uint8_t *header, size_t header_bytes)
{
	struct service *service = call->service;
	struct request request;
	bool is_decoded = false;

	TAILQ_EACH (waiting, &service->waiting, link) {
		if (!waiting->progress.is_paused)
			continue;
		if (!is_decoded && request_decode(service->unpacked, header, header_bytes, &request, NULL) != 0)
			return false;
		is_decoded = true;
		if (!is_sent_again(call, &request, waiting))
			continue;
		waiting->progress.is_paused = false;
		waiting->exchange = *call->exchange;
		waiting->deadline_ms = deadline_of(service, call, &request);
		due_note(service, waiting);
		retry(service, call->now, waiting);
		return true;
	}
	return false;
}

void waiting_retry(struct service *service, const struct instant *now, uint64_t model)
{
	TAILQ_EACH (waiting, &service->waiting, link)
		if (waiting->model == model)
			retry(service, now, waiting);
}

void waiting_fail(struct service *service, uint64_t model, const struct segment_order *order)
{
	TAILQ_EACH (waiting, &service->waiting, link) {
		struct reason reason = order->reason;

		if (waiting->model != model || (order->kind == ORDER_STAGES && waiting->attach_epoch != order->epoch) ||
		    (order->kind == ORDER_PROFILE_SLOTS && !waiting->wants_profiles))
			continue;
		if (order->status == STATUS_EMEMORY)
			rights_name_views(service, &waiting->exchange.peer, &reason);
		if (!waiting->progress.is_paused)
			waiting->protocol->fail(service, &waiting->exchange, order->status, &reason);
		waiting_drop(service, waiting);
	}
}

void waiting_judged(struct service *service, const struct instant *now, const struct peer *peer)
{
	TAILQ_EACH (waiting, &service->waiting, link) {
		if (waiting->exchange.peer.id != peer->id)
			continue;
		waiting->exchange.peer = *peer;
		retry(service, now, waiting);
	}
}

void waiting_gone(struct service *service, uint64_t peer)
{
	TAILQ_EACH (waiting, &service->waiting, link)
		if (waiting->exchange.peer.id == peer)
			waiting_drop(service, waiting);
}

void waiting_tick(struct service *service, const struct instant *now)
{
	if (service->waiting_due_ms > now->monotonic_ms)
		return;
	TAILQ_EACH (waiting, &service->waiting, link)
		if (waiting->deadline_ms <= now->monotonic_ms)
			retry(service, now, waiting);
	service->waiting_due_ms = UINT64_MAX;
	TAILQ_EACH (waiting, &service->waiting, link) {
		if (!waiting->progress.is_paused && interim_send(service, now, waiting)) {
			waiting->progress.is_paused = true;
			waiting->deadline_ms = now->monotonic_ms + PAUSE_MS;
		}
		due_note(service, waiting);
	}
}

uint64_t waiting_due_ms(const struct service *service)
{
	return !TAILQ_EMPTY(&service->waiting) ? service->waiting_due_ms : UINT64_MAX;
}

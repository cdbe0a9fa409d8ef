/*
 * The entry points of the service: requests, connections that end, time, other settings and the end. See service.h.
 *
 * Each calls the module that the event concerns, and then goes over the models that have changed (service_changes.c). Memory
 * that was made comes in at service_memory.c, averages that were computed at service_updates.c. The handlers of requests are in requests/.
 */
#include "daemon/core/service/service.h"

#include <errno.h>
#include <stdlib.h>

#include "daemon/core/adopt/from_memory.h"
#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/limits.h"
#include "daemon/core/catalog/model_list.h"
#include "daemon/core/http/web.h"
#include "daemon/core/lifecycle/claims.h"
#include "daemon/core/lifecycle/loader.h"
#include "daemon/core/lifecycle/undo.h"
#include "daemon/core/model/model.h"
#include "daemon/core/report/run_log.h"
#include "daemon/core/requests/call.h"
#include "daemon/core/requests/dispatch.h"
#include "daemon/core/requests/name_lock.h"
#include "daemon/core/requests/remote_lease.h"
#include "daemon/core/requests/remote_push.h"
#include "daemon/core/requests/waiting.h"
#include "daemon/core/service/service_inner.h"
#include "daemon/core/state/due.h"
#include "daemon/core/state/shutdown.h"
#include "daemon/core/store/backlog.h"
#include "daemon/core/store/catalog_scan.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/cleanup.h"
#include "daemon/core/store/job.h"

int service_create(const struct host *host, const struct settings *settings, const struct service_facts *facts,
                   struct service **ret_service)
{
	struct service *service = calloc(1, sizeof *service);

	if (!service)
		return -ENOMEM;
	service->catalog = calloc(1, sizeof *service->catalog);
	service->loader = calloc(1, sizeof *service->loader);
	if (!service->catalog || !service->loader || unpacked_create(&service->unpacked) != 0) {
		free(service->catalog);
		free(service->loader);
		free(service);
		return -ENOMEM;
	}
	service->host = *host;
	service->settings = *settings;
	service->facts = *facts;
	waiting_init(service);
	STAILQ_INIT(&service->changed);
	service->instance = host->random(host->context) >> 1; /* JSON's integers are signed */
	service->model_id_next = 1;
	service->epoch_next = 1;
	*ret_service = service;
	return 0;
}

void service_destroy(struct service *service)
{
	if (!service)
		return;
	waiting_finish(service);
	LIST_EACH (model, &service->models, link)
		model_destroy(model, &service->host);
	LIST_EACH (order, &service->orders_late, link)
		free(order);
	remote_lease_finish(service);
	claims_finish(service);
	undo_finish(service);
	name_lock_finish(service);
	backlog_finish(service);
	loader_finish(service);
	catalog_finish(service);
	store_finish(service);
	unpacked_destroy(service->unpacked);
	shares_finish(&service->shares);
	free(service->catalog);
	free(service->loader);
	free(service);
}

struct counters *service_counters(struct service *service)
{
	return &service->counters;
}

struct shares *service_shares(struct service *service)
{
	return &service->shares;
}

void service_request(struct service *service, const struct instant *now, const struct exchange *exchange,
                     const uint8_t *header, size_t header_bytes, const uint8_t *body, size_t body_bytes)
{
	struct call call = {
		.service = service,
		.now = now,
		.body = body,
		.body_bytes = body_bytes,
		.exchange = exchange,
	};

	service->counters.requests++;
	if (!waiting_resume(&call, header, header_bytes) &&
	    dispatch_request(&call, header, header_bytes) == CALL_WAIT) {
		static const struct protocol protocol = {dispatch_request, call_fail};
		struct request request;
		int code = request_decode(service->unpacked, header, header_bytes, &request, &call.reason);

		if (!code)
			code = waiting_add(&call, &protocol, &request, header, header_bytes);
		if (code) {
			call_fail(service, exchange, code, &call.reason);
			waiting_forget(service, call.waits);
		}
	}
	service_process_changes(service, now);
}

bool service_web_request(struct service *service, const struct instant *now, const struct web_request *request,
			 const struct web_rules *rules, struct web_answer *ret_answer)
{
	const bool is_answered = web_handle(service, now, request, rules, ret_answer);

	service_process_changes(service, now);
	return is_answered;
}

uint8_t *service_body_place(struct service *service, const struct instant *now, const struct exchange *exchange,
                            const uint8_t *header, size_t header_bytes, uint64_t body_bytes)
{
	return remote_body_place(service, now, exchange, header, header_bytes, body_bytes);
}

bool service_refuse(struct service *service, const struct exchange *exchange, const uint8_t *header, size_t header_bytes)
{
	return dispatch_refuse(service, exchange, header, header_bytes);
}

/* Ends the peer's leases on the model, and its trainers there. */
static void peer_leave(struct service *service, const struct instant *now, struct model *model, uint64_t peer)
{
	if (versions_release(&model->versions, peer) > 0)
		service_mark_changed(service, model);
	for (uint32_t r = 0; r < model->world; r++) {
		if (!trainer_lost(&model->ranks[r].trainer, peer))
			continue;
		if (model->ranks[r].trainer.is_remote) {
			remote_gone(service, now, &model->ranks[r]);
			continue;
		}
		trainer_leave(&model->ranks[r].trainer);
		run_log_departure(service, model, r);
		service_mark_changed(service, model);
	}
	waiting_forget(service, model);
}

void service_peer_gone(struct service *service, const struct instant *now, uint64_t peer)
{
	struct model *only = NULL;
	const bool is_one = service_peer_forget(service, peer, &only);

	waiting_gone(service, peer);
	if (only)
		peer_leave(service, now, only, peer);
	if (!is_one)
		LIST_EACH (model, &service->models, link)
			peer_leave(service, now, model, peer);
	undo_peer_gone(service, now, peer);
	name_lock_peer_gone(service, peer);
	backlog_peer_gone(service, peer);
	service_process_changes(service, now);
}

void service_peer_judged(struct service *service, const struct instant *now, const struct peer *peer)
{
	waiting_judged(service, now, peer);
	service_process_changes(service, now);
}

void service_memory_made(struct service *service, const struct instant *now, struct segment_order *order)
{
	service_order_end(service, now, order);
	service_process_changes(service, now);
}

void service_applied(struct service *service, const struct instant *now, struct apply *apply)
{
	service_update_end(service, now, apply);
	service_process_changes(service, now);
}

void service_job_done(struct service *service, const struct instant *now, struct store_job *job)
{
	store_complete(service, now, job);
	claims_job_done(service, job);
	service_process_changes(service, now);
	store_sweep(service);
}

void service_tick(struct service *service, const struct instant *now)
{
	struct model *model;

	waiting_tick(service, now);
	remote_lease_tick(service, now);
	loader_tick(service, now);
	claims_tick(service, now);
	catalog_tick(service, now);
	remote_tick(service, now);
	while ((model = due_first(service)) != NULL && model->due.ms <= now->monotonic_ms) {
		due_set(service, model, UINT64_MAX);
		service_mark_changed(service, model);
	}
	if (service->awaited_due_ms != 0 && service->awaited_due_ms <= now->monotonic_ms) {
		service->awaited_due_ms = 0;
		service_peer_gone(service, now, PEER_AWAITED);
	}
	service_process_changes(service, now);
}

void service_sweep(struct service *service, const struct instant *now)
{
	store_sweep(service);
	LIST_EACH (model, &service->models, link) {
		if (model_is_available(model))
			recent_note(model, now->monotonic_ms);
		engines_sweep(&model->engines, now->monotonic_ms);
		service_due_note(service, model);
	}
}

uint64_t service_due_ms(const struct service *service)
{
	uint64_t due_ms = remote_lease_due_ms(service), waiting_ms = waiting_due_ms(service);

	if (service->awaited_due_ms != 0 && service->awaited_due_ms < due_ms)
		due_ms = service->awaited_due_ms;
	if (waiting_ms < due_ms)
		due_ms = waiting_ms;
	if (service->away_due_ms != 0 && service->away_due_ms < due_ms)
		due_ms = service->away_due_ms;
	if (loader_due_ms(service) < due_ms)
		due_ms = loader_due_ms(service);
	if (claims_due_ms(service) < due_ms)
		due_ms = claims_due_ms(service);
	if (catalog_due_ms(service) < due_ms)
		due_ms = catalog_due_ms(service);
	if (service->lingers && service->linger_due_ms < due_ms)
		due_ms = service->linger_due_ms;
	if (due_first(service) && due_first(service)->due.ms < due_ms)
		due_ms = due_first(service)->due.ms;
	return due_ms;
}

void service_reconfigure(struct service *service, const struct instant *now, const struct settings *settings)
{
	service->settings = *settings;
	cleanup_schedule(service, now);
	if (service->stopping)
		service->settings.lease_min_ms = 0;
	/* The new lease-min may let updates wait less long for readers. */
	LIST_EACH (model, &service->models, link)
		service_mark_changed(service, model);
	limits_warn(service);
	service_process_changes(service, now);
}

void service_checkpoint(struct service *service, const struct instant *now)
{
	enum { PREEMPTION_MS = 15 * 60 * 1000 };

	service->preempted_until_ms = now->monotonic_ms + PREEMPTION_MS;
	LIST_EACH (model, &service->models, link) {
		for (uint32_t r = 0; r < model->world; r++)
			model->ranks[r].trainer.push_count = 0;
		checkpoint_hasten(service, model);
		service_mark_changed(service, model);
	}
	service_process_changes(service, now);
}

/* Whether the job has found later versions of the model's run, which another daemon must have written. */
static bool is_outdated(const struct service *service, const struct model *model, const struct store_job *job)
{
	const struct stored_directory *there = catalog_directory(service, model->name);

	return claims_is_released(service, model->name) && job->directories.count > 0 && there &&
	       there->state == STORED_KNOWN && there->summary.run.origin == facts_origin(&model->facts) &&
	       there->summary.version > model->checkpoint.version;
}

static void verified(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	(void)now;
	service->verifying_count--;
	if (!model || job->status != -ENOENT || model->checkpoint.version != job->checkpoint.version)
		return;
	if (is_outdated(service, model, job)) {
		service_remove(service, model);
		return;
	}
	service_event(service, EVENT_WARNING, model->name, 0,
		      "%s: the state directory was remounted and lacks this model's checkpoint: writing it again",
		      model->name);
	on_disk_lose(model);
	checkpoint_hasten(service, model);
}

void service_disk_changed(struct service *service, const struct instant *now)
{
	LIST_EACH (model, &service->models, link) {
		struct store_job *job;

		if (!model_is_available(model) || model->checkpoint.version == 0 || run_name_is_read_only(model->name))
			continue;
		job = store_job_create(JOB_VERIFY, model->name, model);
		if (!job) {
			on_disk_lose(model);
			continue;
		}
		job->checkpoint = (struct generation_name){model->checkpoint.step, model->checkpoint.version};
		job->done = verified;
		service->verifying_count++;
		store_submit(service, now, job);
	}
	if (service->catalog->has_scanned)
		service->catalog->scan_ms = now->monotonic_ms;
	service_process_changes(service, now);
}

void service_stop(struct service *service, const struct instant *now)
{
	service->stopping = true;
	shutdown_begin(service, now);
	service->settings.lease_min_ms = 0; /* accepted snapshots do not wait for readers any more */
	waiting_retry(service, now, 0);
	LIST_EACH (model, &service->models, link)
		service_mark_changed(service, model);
	service_process_changes(service, now);
}

bool service_idle(const struct service *service)
{
	LIST_EACH (model, &service->models, link)
		if (model->update.applying || on_disk_busy(model) || model->update.room_due_ms != 0 ||
		    checkpoint_owed(service, model))
			return false;
	return !store_is_busy(service) && !service->lingers;
}

void service_tell_lost(const struct service *service)
{
	shutdown_tell(service);
}

uint32_t service_unsaved_count(const struct service *service)
{
	uint32_t count = 0;

	LIST_EACH (model, &service->models, link)
		count += checkpoint_is_behind(service, model);
	return count;
}

uint64_t service_disk_bytes(const struct service *service)
{
	return store_moved_bytes(service);
}

uint64_t service_update_progress(const struct service *service)
{
	uint64_t sum = 0;

	LIST_EACH (model, &service->models, link)
		if (model->update.applying)
			sum += model->update.since_us + portions_taken_count(&model->update.apply.blocks);
	return sum;
}

bool service_has_trainer(const struct service *service)
{
	LIST_EACH (model, &service->models, link)
		if (model_is_available(model) && model_has_known_trainer(model))
			return true;
	return false;
}

bool service_is_saving(const struct service *service)
{
	if (store_is_moving(service, NULL))
		return true;
	LIST_EACH (model, &service->models, link)
		if (model->checkpoint.writing ||
		    (model->checkpoint.failure_count > 0 && checkpoint_is_behind(service, model)))
			return true;
	return false;
}

bool service_checkpointing(const struct service *service)
{
	LIST_EACH (model, &service->models, link)
		if (checkpoint_owed(service, model))
			return true;
	return false;
}

int service_recover_memory(struct service *service, const struct instant *now, const struct memory *segments, uint32_t count)
{
	int code = recover_from_memory(service, now, segments, count);

	if (!code)
		service_process_changes(service, now);
	return code;
}

int service_recover_checkpoints(struct service *service, const struct instant *now)
{
	return loader_start(service, now);
}

bool service_recovering(const struct service *service)
{
	return loader_is_starting(service);
}

int service_recovery_error(const struct service *service)
{
	return service->loader->error;
}

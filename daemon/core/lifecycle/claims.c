/*
 * See claims.h.
 */
#include "daemon/core/lifecycle/claims.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/catalog/load_note.h"
#include "daemon/core/catalog/model_list.h"
#include "daemon/core/state/call_state.h"
#include "daemon/core/store/catalog_scan.h"
#include "daemon/core/store/checkpoint.h"
#include "daemon/core/store/job.h"
#include "proto/util/name.h"

enum {
	TICK_MS = 250,           /* also how long a look at a name counts as fresh */
	IDLE_TICK_MS = 5000,     /* while all names are free; well below CLAIM_SILENCE_MS */
	LINGER_MS = 1000,        /* so long a claim is kept after its last use */
	LOOK_PATIENCE_MS = 1000, /* then a model in memory is served without the answer of a disk that hangs */
	OLD_SILENCE_MS = 5000,   /* is enough if the claim's own time says that it has expired */
	SERVER_OLD_MS = 300000,  /* a younger claim may only have been held up by a pause of the server that has just ended */
	PAUSE_FACTOR = 4,        /* a look that takes so many times as long as usual has met a pause */
	BACKOFF_MS_MAX = 120000, /* the longest that TCP waits before it sends again */
	END_PATIENCE_MS = 5000,  /* for a living holder to finish */
	LIST_PATIENCE_MS = 3000,
	SURVEYING_COUNT_MAX = 2,
	FORGET_MS = 30000,
	SURVEY_INTERVAL_MS = 600000,
	RESCAN_MS_PER_NAME = 20, /* between the scans for `list`, so that polling keeps no large directory busy */
};

enum name_state { NAME_FREE, NAME_WANTED, NAME_HELD, NAME_LOST };

struct name_claim {
	LIST_ENTRY(name_claim) link;
	char name[MODEL_NAME_BYTES_MAX + 1];
	enum name_state state;
	bool has_job;
	bool is_leaving;    /* it is released as soon as its run is on disk, unless another request writes first */
	bool is_releasing;  /* its job is the release */
	bool is_changed;    /* the catalog must inspect the name before requests go on */
	bool outdates_load; /* a load was under way when the name changed, and may have found an older checkpoint */
	uint64_t job_ms;    /* when the last job began or ended */
	uint64_t used_ms;   /* when the last request came that counts for the state */
	uint64_t stamp;     /* of the name's directories, when the catalog and the models were last right; 0: never */

	/* The other daemon that has the claim, while this one wants it. */
	struct claim_holder holder;
	uint64_t beat_ms;  /* since when it has that beat */
	uint64_t alive_ms; /* when it was first seen to renew the claim; 0: it was not */
	uint64_t usual_ms;   /* a moving average of how long a look at its claim takes */
	uint64_t excused_ms; /* until then its silence is put down to a pause of the server */
	bool is_stuck;     /* it is dead, and the last attempt to remove its claim has failed */
};

static struct name_claim *claim_find(const struct service *service, const char *name)
{
	char base[MODEL_NAME_BYTES_MAX + 1];

	base_name_write(name, base);
	LIST_EACH (claim, &service->claims.names, link)
		if (strcmp(claim->name, base) == 0)
			return claim;
	return NULL;
}

/* NULL: out of memory. */
static struct name_claim *claim_get(struct service *service, const char *name)
{
	struct name_claim *claim = claim_find(service, name);

	if (claim || !(claim = calloc(1, sizeof *claim)))
		return claim;
	base_name_write(name, claim->name);
	LIST_INSERT_HEAD(&service->claims.names, claim, link);
	return claim;
}

static bool has_waited(const struct call *call)
{
	return call->retried || call->awaits_claim;
}

/* ---- the models under a name ---- */

static struct model *models_of(const struct service *service, const struct name_claim *claim)
{
	const struct catalog_entry *entry = catalog_find(service, claim->name);

	return entry ? LIST_FIRST(&entry->models) : NULL;
}

static bool has_trainer(const struct service *service, const struct name_claim *claim)
{
	for (const struct model *model = models_of(service, claim); model; model = LIST_NEXT(model, name_link))
		if (model_is_available(model) && model_has_trainer(model))
			return true;
	return false;
}

static bool will_write(const struct service *service, const struct model *model)
{
	return model_is_available(model) &&
	       (model_has_trainer(model) || model_is_updating(model) || checkpoint_is_behind(service, model));
}

static bool is_in_use(const struct service *service, const struct instant *now, const struct name_claim *claim)
{
	const bool is_held = claim->state == NAME_HELD;

	for (const struct model *model = models_of(service, claim); model; model = LIST_NEXT(model, name_link))
		if (will_write(service, model) || (is_held && !model_is_available(model)))
			return true;
	LIST_EACH (job, &service->jobs, link)
		if (is_held && !job->is_complete && strcmp(job->base, claim->name) == 0)
			return true;
	return is_held && !claim->is_leaving && now->monotonic_ms < claim->used_ms + LINGER_MS;
}

/* Unloads models that are out of date. Readers keep their views. */
static void models_unload(struct service *service, const struct name_claim *claim, bool is_unwritten_too)
{
	for (struct model *model = models_of(service, claim); model; model = LIST_NEXT(model, name_link))
		if (model_is_available(model) && (is_unwritten_too || !will_write(service, model)))
			service_remove(service, model);
}

/* ---- jobs ---- */

static void stamp_take(struct service *service, const struct instant *now, struct name_claim *claim,
		       const struct job_claim *result)
{
	if (result->stamp == 0 || result->stamp == claim->stamp)
		return;
	models_unload(service, claim, false);
	claim->is_changed = true;
	claim->outdates_load = claim->outdates_load || load_note_is_reading(service, claim->name);
	if (catalog_take_listing(service, now, claim->name, &result->listed) == 0)
		claim->stamp = result->stamp;
}

/*
 * While the server pauses, the holder cannot renew its claim. Afterwards its node may take as long again to repeat the request,
 * because it doubles the time between its attempts. A server that is always slow excuses nothing, or no name would ever be freed.
 */
static void pause_watch(struct name_claim *claim, const struct instant *now)
{
	const uint64_t took_ms = now->monotonic_ms - claim->job_ms;
	const uint64_t until_ms = now->monotonic_ms + CLAIM_SILENCE_MS + (took_ms < BACKOFF_MS_MAX ? took_ms : BACKOFF_MS_MAX);

	if (took_ms > CLAIM_RENEW_MS && took_ms > PAUSE_FACTOR * claim->usual_ms && until_ms > claim->excused_ms)
		claim->excused_ms = until_ms;
	claim->usual_ms = (7 * claim->usual_ms + took_ms) / 8;
}

static void holder_watch(struct name_claim *claim, const struct instant *now, const struct claim_holder *holder)
{
	if (holder->beat != claim->holder.beat) {
		if (claim->holder.beat != 0 && claim->alive_ms == 0)
			claim->alive_ms = now->monotonic_ms;
		claim->beat_ms = now->monotonic_ms;
	}
	claim->holder = *holder;
}

/* The nodes' clocks may disagree, so the age of a claim alone never decides. */
static bool holder_is_dead(const struct service *service, const struct name_claim *claim, const struct instant *now)
{
	const uint64_t old_ms = service->facts.has_file_server ? SERVER_OLD_MS : CLAIM_SILENCE_MS;
	const uint64_t silence_ms = claim->holder.age_ms > old_ms ? OLD_SILENCE_MS : CLAIM_SILENCE_MS;

	return claim->holder.beat != 0 && now->monotonic_ms >= claim->beat_ms + silence_ms && now->monotonic_ms >= claim->excused_ms;
}

static void state_set(struct name_claim *claim, enum name_state state)
{
	claim->state = state;
	claim->holder = (struct claim_holder){.node = ""};
	claim->alive_ms = 0;
	claim->is_stuck = false;
}

static void claim_lose(struct service *service, struct name_claim *claim, const struct store_job *job)
{
	if (claim->state != NAME_HELD)
		return;
	state_set(claim, NAME_LOST);
	service_event(service, EVENT_ERROR, claim->name, STATUS_EBUSY,
		      "%s: this EMA is no longer saved to disk, because a daemon on %s has taken over the name. Give "
		      "each job its own name=",
		      claim->name, job->holder.node[0] ? job->holder.node : "another node");
	/* A checkpoint that fails is what warns the trainer. */
	for (struct model *model = models_of(service, claim); model; model = LIST_NEXT(model, name_link)) {
		checkpoint_hasten(service, model);
		service_mark_changed(service, model);
	}
}

void claims_job_done(struct service *service, const struct store_job *job)
{
	struct name_claim *claim = job->kind == JOB_SAVE && job->is_taken_over ? claim_find(service, job->name) : NULL;

	if (claim)
		claim_lose(service, claim, job);
}

/* Whether a renewal may have taken this daemon's own new checkpoint for another daemon's. The next renewal decides. */
static bool has_met_own_write(const struct service *service, const struct store_job *job)
{
	const struct model *model = service_find(service, job->name, strlen(job->name));

	return !job->holder.node[0] && model &&
	       (model->checkpoint.writing || model->checkpoint.version != job->known.version);
}

static void submit(struct service *service, const struct instant *now, struct name_claim *claim,
		   enum claim_action action);

/* If a claim cannot be made, as on a full disk, training goes on without it, and each renewal tries again. */
static void done(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	struct name_claim *claim = job->context;

	(void)model;
	pause_watch(claim, now);
	claim->has_job = false;
	claim->job_ms = now->monotonic_ms;
	catalog_note_holder(service, claim->name, &job->holder);
	if (claim->is_releasing && service->claims.has_waiters)
		catalog_wake(service);
	claim->is_releasing = false;
	if (job->claim.action == CLAIM_RELEASE)
		claim->stamp = job->claim.stamp ? job->claim.stamp : UINT64_MAX;
	else
		stamp_take(service, now, claim, &job->claim);
	if (job->claim.action == CLAIM_RENEW && job->status == STATUS_EBUSY && !has_met_own_write(service, job))
		claim_lose(service, claim, job);
	if (job->claim.action != CLAIM_TAKE) {
		if (claim->state == NAME_WANTED)
			submit(service, now, claim, CLAIM_TAKE);
		return;
	}
	if (job->status == STATUS_EBUSY) {
		holder_watch(claim, now, &job->holder);
		claim->is_stuck = job->claim.dead_beat != 0 && job->holder.beat == job->claim.dead_beat;
		return;
	}
	if (job->claim.dead_beat != 0)
		service_event(service, EVENT_WARNING, claim->name, 0,
			      "%s: the daemon on %s has stopped responding: this daemon is taking over the model's "
			      "name and files",
			      claim->name,
			      claim->holder.node);
	state_set(claim, NAME_HELD);
	claim->used_ms = now->monotonic_ms;
}

/* Without memory, the next tick or request tries again. */
static void submit(struct service *service, const struct instant *now, struct name_claim *claim,
		   enum claim_action action)
{
	struct store_job *job = store_job_create(JOB_CLAIM, claim->name, NULL);

	if (!job)
		return;
	job->claim.action = action;
	job->claim.dead_beat = action == CLAIM_TAKE && holder_is_dead(service, claim, now) ? claim->holder.beat : 0;
	/* A renewal is no work that requests under the name wait for. */
	if (action == CLAIM_RENEW)
		strcpy(job->base, "%renewals");
	job->done = done;
	job->context = claim;
	claim->has_job = true;
	claim->is_releasing = action == CLAIM_RELEASE;
	claim->job_ms = now->monotonic_ms;
	store_submit(service, now, job);
}

/* ---- all names ---- */

static void surveyed(struct service *service, const struct instant *now, struct model *model, struct store_job *job)
{
	const struct job_claim *result = &job->claim;

	(void)now;
	(void)model;
	LIST_EACH (entry, &service->catalog->entries, link)
		catalog_note_holder(service, entry->name, &(struct claim_holder){.node = ""});
	for (uint64_t i = 0; i < result->row_count; i++)
		catalog_note_holder(service, result->rows[i].name, &result->rows[i].holder);
	service->claims.surveying_count--;
}

static void survey(struct service *service, const struct instant *now)
{
	struct store_job *job = store_job_create(JOB_CLAIM, "", NULL);

	service->claims.surveyed_ms = now->monotonic_ms;
	if (!job)
		return;
	job->claim.action = CLAIM_SURVEY;
	job->done = surveyed;
	service->claims.surveying_count++;
	store_submit(service, now, job);
}

static int list_admit(struct call *call)
{
	struct service *service = call->service;
	struct claims *claims = &service->claims;
	const uint64_t now_ms = call->now->monotonic_ms;

	if (!has_waited(call) && claims->rescan_ms <= now_ms) {
		catalog_rescan(service, call->now);
		claims->rescan_ms = now_ms;
		LIST_EACH (entry, &service->catalog->entries, link)
			claims->rescan_ms += RESCAN_MS_PER_NAME;
	}
	/* The survey has the same base as the scan, and so ends after it. */
	if (!has_waited(call) && claims->surveying_count < SURVEYING_COUNT_MAX)
		survey(service, call->now);
	if (claims->surveying_count == 0)
		return 0;
	/* A client that takes progress reports is told that it waits for the server. Others get what is known by then. */
	if (service->facts.has_file_server && !call->retried && !call->expired && call->request &&
	    call->request->present & REQUEST_HAS(call_id))
		return CALL_WAIT;
	return now_ms < claims->surveyed_ms + LIST_PATIENCE_MS ? CALL_WAIT : 0;
}

/* ---- requests ---- */

static int reader_admit(struct call *call, struct name_claim *claim)
{
	const uint64_t now_ms = call->now->monotonic_ms;

	if (claim->state != NAME_FREE)
		return 0;
	claim->used_ms = now_ms;
	if (!claim->has_job && !has_waited(call) && (claim->job_ms == 0 || now_ms >= claim->job_ms + TICK_MS))
		submit(call->service, call->now, claim, CLAIM_LOOK);
	return claim->has_job && !(models_of(call->service, claim) && now_ms >= claim->job_ms + LOOK_PATIENCE_MS)
		       ? CALL_WAIT
		       : 0;
}

static int writer_admit(struct call *call, struct name_claim *claim, uint64_t patience_ms)
{
	const uint64_t now_ms = call->now->monotonic_ms;

	claim->used_ms = now_ms;
	claim->is_leaving = false;
	if (claim->state == NAME_HELD)
		return 0;
	if (claim->state == NAME_LOST)
		models_unload(call->service, claim, true);
	if (claim->state != NAME_WANTED) {
		state_set(claim, NAME_WANTED);
		if (!claim->has_job)
			submit(call->service, call->now, claim, CLAIM_TAKE);
	}
	if (claim->is_stuck)
		return reason_set(
			&call->reason, STATUS_EBUSY,
			"the name '%s' is still locked by the daemon on %s, which has died. Its lock file in "
			"%.200s/claims cannot be removed: check the permissions there, the free space and your quota",
			claim->name, claim->holder.node, call->service->facts.state_dir);
	/* A holder that was alive may have died since. */
	if (!call->expired && (claim->alive_ms == 0 || now_ms < claim->alive_ms + patience_ms ||
			       now_ms > claim->beat_ms + CLAIM_RENEW_MS))
		return CALL_WAIT;
	if (!claim->holder.node[0])
		return CALL_WAIT;
	return reason_set(
		&call->reason, STATUS_EBUSY,
		"'%s' is in use on %s, which shares the state directory: let that job end, or use another name",
		claim->name, claim->holder.node);
}

/*
 * Drops what an outdated load has brought, when it has ended. A reader that has waited for that load still gets its
 * result: else a run that is written more often than it can be loaded would never be read.
 */
static int outdated_load_drop(struct call *call, struct name_claim *claim, enum claim_purpose purpose)
{
	if (load_note_is_reading(call->service, claim->name))
		return purpose == CLAIM_TO_READ ? 0 : CALL_WAIT;
	if (purpose == CLAIM_TO_READ && call->retried)
		return 0;
	claim->outdates_load = false;
	models_unload(call->service, claim, false);
	/* The load may have noted that the directory is empty. */
	claim->is_changed = true;
	return catalog_take_listing(call->service, call->now, claim->name, &(struct inventory){.count = 0});
}

static int name_admit(struct call *call, const char *name, enum claim_purpose purpose)
{
	struct name_claim *claim = claim_get(call->service, name);
	int code;

	if (!claim)
		return -ENOMEM;
	if (has_trainer(call->service, claim))
		return 0;
	code = purpose == CLAIM_TO_READ ? reader_admit(call, claim)
					: writer_admit(call, claim, purpose == CLAIM_TO_TRAIN ? END_PATIENCE_MS : 0);
	if (!code && claim->outdates_load)
		code = outdated_load_drop(call, claim, purpose);
	if (code || !claim->is_changed)
		return code;
	claim->is_changed = !catalog_knows(call->service, call->now, claim->name);
	return claim->is_changed ? CALL_WAIT : 0;
}

int claims_admit(struct call *call, struct text model, enum claim_purpose purpose)
{
	struct service *service = call->service;
	char name[MODEL_NAME_BYTES_MAX + 1];
	int code = 0;

	if (!service->facts.shares_state || service->stopping) {
		call->awaits_claim = false;
		return 0;
	}
	if (purpose == CLAIM_TO_LIST)
		code = list_admit(call);
	else if (model_name_check(model.bytes, model.count, NULL) == 0 && text_copy(model, name, sizeof name) == 0)
		code = name_admit(call, name, purpose);
	if (service->claims.tick_ms > call->now->monotonic_ms + TICK_MS)
		service->claims.tick_ms = call->now->monotonic_ms + TICK_MS;
	call->awaits_claim = code == CALL_WAIT && !call->retried;
	if (code == CALL_WAIT) {
		call->waits = NULL;
		service->claims.has_waiters = true;
	}
	return code;
}

static bool cannot_write(const struct service *service, const struct name_claim *claim)
{
	for (const struct model *model = models_of(service, claim); model; model = LIST_NEXT(model, name_link))
		if (checkpoint_is_behind(service, model) &&
		    (model->checkpoint.failure_count > 0 || checkpoint_lacks_version(service, model)))
			return true;
	return false;
}

int claims_release(struct call *call)
{
	struct service *service = call->service;
	bool waits = false;

	LIST_EACH (claim, &service->claims.names, link) {
		if (has_trainer(service, claim) || cannot_write(service, claim))
			continue;
		if (claim->state == NAME_HELD && !call->retried)
			claim->is_leaving = true;
		waits = waits || (claim->is_leaving && claim->state == NAME_HELD) || claim->is_releasing;
	}
	if (!waits || service->stopping)
		return 0;
	service->claims.has_waiters = true;
	if (!call->retried)
		service->claims.tick_ms = call->now->monotonic_ms;
	call->waits = NULL;
	return CALL_WAIT;
}

bool claims_are_awaited(const struct service *service, const char *base)
{
	const struct name_claim *claim = claim_find(service, base);

	return claim && claim->state == NAME_WANTED && claim->holder.node[0];
}

bool claims_is_released(const struct service *service, const char *name)
{
	const struct name_claim *claim = claim_find(service, name);

	return claim && claim->state != NAME_HELD;
}

/* ---- time ---- */

/* False: the claim is of no interest any more. */
static bool claim_tick(struct service *service, const struct instant *now, struct name_claim *claim)
{
	const uint64_t unused_ms = now->monotonic_ms - claim->used_ms;

	switch (claim->state) {
	case NAME_FREE:
		/* The previous daemon has left a run in memory, or a checkpoint has to be written again. */
		if (!is_in_use(service, now, claim))
			return models_of(service, claim) || unused_ms < FORGET_MS;
		state_set(claim, NAME_HELD);
		submit(service, now, claim, CLAIM_RENEW);
		break;
	case NAME_WANTED:
		if (unused_ms > LINGER_MS || service->stopping)
			state_set(claim, NAME_FREE);
		else
			submit(service, now, claim, CLAIM_TAKE);
		break;
	case NAME_HELD:
		if (!is_in_use(service, now, claim)) {
			state_set(claim, NAME_FREE);
			submit(service, now, claim, CLAIM_RELEASE);
		} else if (now->monotonic_ms + TICK_MS > claim->job_ms + CLAIM_RENEW_MS) {
			submit(service, now, claim, CLAIM_RENEW);
		}
		break;
	case NAME_LOST:
		if (!is_in_use(service, now, claim))
			state_set(claim, NAME_FREE);
		break;
	}
	return true;
}

uint64_t claims_due_ms(const struct service *service)
{
	return service->facts.shares_state && service->catalog->has_scanned ? service->claims.tick_ms : UINT64_MAX;
}

static uint64_t tick_interval_ms(const struct claims *claims)
{
	if (claims->has_waiters || claims->surveying_count > 0)
		return TICK_MS;
	LIST_EACH (claim, &claims->names, link)
		if (claim->has_job || claim->state != NAME_FREE)
			return TICK_MS;
	return LIST_EMPTY(&claims->names) ? SURVEY_INTERVAL_MS : IDLE_TICK_MS;
}

void claims_tick(struct service *service, const struct instant *now)
{
	struct claims *claims = &service->claims;

	if (claims_due_ms(service) > now->monotonic_ms)
		return;
	/* The first tick finds the models in the previous daemon's memory. */
	if (!claims->has_ticked)
		LIST_EACH (model, &service->models, link)
			(void)claim_get(service, model->name);
	if ((!claims->has_ticked || claims->surveyed_ms + SURVEY_INTERVAL_MS <= now->monotonic_ms) &&
	    !service->stopping)
		survey(service, now);
	claims->has_ticked = true;
	LIST_EACH (claim, &claims->names, link) {
		if (claim->has_job || claim_tick(service, now, claim))
			continue;
		LIST_REMOVE(claim, link);
		free(claim);
	}
	if (claims->has_waiters)
		catalog_wake(service);
	claims->tick_ms = now->monotonic_ms + tick_interval_ms(claims);
	claims->has_waiters = false;
}

void claims_finish(struct service *service)
{
	LIST_EACH (claim, &service->claims.names, link)
		free(claim);
}

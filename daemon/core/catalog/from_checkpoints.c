/*
 * Finds out which models are on disk, reads those that somebody asks for, and tries again what could not be read. See
 * from_checkpoints.h.
 */
#include "daemon/core/catalog/from_checkpoints.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/model.h"
#include "daemon/core/service/call_state.h"
#include "daemon/core/service/service_state.h"
#include "daemon/core/store/checkpoint.h"

enum {
	RETRY_MS_MIN = 250,
	RETRY_MS_MAX = 60000,
	PATIENCE_MS = 3000, /* so long registrations wait for what cannot be read; then they are told */
	READING_COUNT_MAX = 16, /* at once: while some wait for the disk, others get their memory */
};

static void names_free(struct file_order *order)
{
	for (size_t i = 0; i < order->name_count; i++)
		free(order->names[i]);
	free(order->names);
	order->names = NULL;
	order->name_count = 0;
}

/* ---- rounds ------------------------------------------------------------------------------------------------------ */

/* Whether this round looks for a model: somebody waits for it, or it could not be taken before, and perhaps can be by now. */
static bool is_sought(const struct recovery *recovery, const struct left_model *left)
{
	return left->wanted || (recovery->retries && (left->cause == LEFT_UNREAD || left->cause == LEFT_UNDECIDED));
}

/* Sets when models that could not be read are tried again. */
static void retry_set(struct service *service, const struct instant *now)
{
	struct recovery *recovery = &service->recovery;
	const struct left_model *left = recovery->left;
	uint64_t wait_ms = RETRY_MS_MIN;

	while (left && left->cause != LEFT_UNREAD)
		left = left->next;
	if (!left && !recovery->blind.text[0]) {
		recovery->failure_count = 0;
		recovery->retry_ms = UINT64_MAX;
		return;
	}
	if (recovery->failure_count == 0)
		recovery->patient_ms = now->monotonic_ms + PATIENCE_MS;
	for (uint32_t i = 0; i < recovery->failure_count && wait_ms < RETRY_MS_MAX; i++)
		wait_ms *= 2;
	recovery->failure_count++;
	recovery->retry_ms = now->monotonic_ms + (wait_ms < RETRY_MS_MAX ? wait_ms : RETRY_MS_MAX);
}

/* Notes that the daemon knows which models are on disk. */
static void looked(struct service *service)
{
	struct recovery *recovery = &service->recovery;

	recovery->vacant = recovery->order->vacant;
	if (!recovery->blind.text[0])
		return;
	recovery->blind.text[0] = '\0';
	recovery->failure_count = 0;
	service_event(service, EVENT_NOTICE, NULL, 0, "the state directory can be read again");
}

/* Notes that a model could not be read, and that nobody waits for it any longer. */
static void give_up(const struct recovery *recovery, struct left_model *left)
{
	left->wanted = false;
	if (left->cause != LEFT_ENDED)
		return;
	left->cause = LEFT_UNREAD;
	reason_set(&left->why, 0, "%s", status_text(recovery->shortage ? recovery->shortage : STATUS_ESHUTDOWN));
}

static void end(struct service *service, const struct instant *now)
{
	struct recovery *recovery = &service->recovery;

	/* If the first round lacks memory or files, the daemon must end before it serves anybody. Later rounds are repeated. */
	if (recovery->shortage && !recovery->settled)
		recovery->error = recovery->shortage;
	else if (recovery->shortage)
		reason_set(&recovery->blind, 0, "%s", status_text(recovery->shortage));
	else if (!recovery->seeks && recovery->order->status == 0 && !service->stopping)
		looked(service);
	if (!recovery->settled && recovery->left_count > 0)
		service_event(service, EVENT_NOTICE, NULL, 0, "on disk: %" PRIu64 " model%s, read when somebody asks for %s",
		              recovery->left_count, recovery->left_count == 1 ? "" : "s", recovery->left_count == 1 ? "it" : "them");
	if (recovery->blind.text[0] && recovery->failure_count == 0)
		service_event(service, EVENT_ERROR, NULL, STATUS_EBUSY, "which models are on disk cannot be read: %.300s; it is tried "
		              "again, and no model begins anew meanwhile", recovery->blind.text);
	for (struct left_model *left = recovery->left; left; left = left->next)
		if (left->wanted)
			give_up(recovery, left);
	recovery->running = false;
	recovery->settled = true;
	if (recovery->retries || recovery->failure_count == 0)
		retry_set(service, now);
	recovery->ended = true;
}

/*
 * Finds the next model on disk whose checkpoint must be looked at now, because a model of its name has outlived its daemon in memory.
 * Only notes all others: they are read when somebody asks for them. False: there is none.
 */
static bool name_next(struct service *service, char ret_directory[GENERATION_DIRECTORY_BYTES])
{
	struct recovery *recovery = &service->recovery;
	char name[MODEL_NAME_BYTES_MAX + 1];

	while (!recovery->seeks && !recovery->shortage && recovery->begun_count < recovery->order->name_count) {
		const char *directory = recovery->order->names[recovery->begun_count++];
		/* At the daemon's start no model is known yet, and there may be very many: none is looked up. */
		struct left_model *left;

		(void)generation_directory_parse(directory, name);
		left = recovery->settled ? left_find(service, name) : NULL;
		if (service_find(service, name, strlen(name))) {
			if (left)
				left->sought = true;
			strcpy(ret_directory, directory);
			return true;
		}
		if (!left && !left_add(service, name))
			recovery->shortage = -ENOMEM;
		recovery->left_count++;
	}
	return false;
}

/* The directory of the next model to be looked at; false: there is none. */
static bool directory_next(struct service *service, char ret_directory[GENERATION_DIRECTORY_BYTES])
{
	struct left_model *left;

	if (name_next(service, ret_directory))
		return true;
	left = service->recovery.left;
	while (left && (!is_sought(&service->recovery, left) || left->sought))
		left = left->next;
	if (!left)
		return false;
	left->sought = true;
	generation_directory_write(left->name, ret_directory);
	return true;
}

/* Goes on when a model was read, cannot be read, or is not there any more. */
static void reading_ended(struct service *service, const struct reading *reading)
{
	struct left_model *left = left_find(service, reading->name);

	service->recovery.ended = true;
	if (left && !left->failed && !service->recovery.shortage && !service->stopping)
		left_forget(service, reading->name);
	else if (left)
		give_up(&service->recovery, left);
}

static void advance(struct service *service, const struct instant *now)
{
	struct recovery *recovery = &service->recovery;
	struct reading **link = &recovery->readings;
	char directory[GENERATION_DIRECTORY_BYTES];
	uint32_t count = 0;

	while (*link) {
		struct reading *reading = *link;

		if (reading->state == READING_FOUND)
			reading_take(service, now, reading);
		if (reading->state == READING_OVER) {
			*link = reading->next;
			reading_ended(service, reading);
			reading_free(reading);
		} else {
			link = &reading->next;
			count++;
		}
	}
	for (; count < READING_COUNT_MAX && !service->stopping && !recovery->shortage &&
	       directory_next(service, directory); count++) {
		*link = reading_begin(service, now, directory);
		if (*link) {
			link = &(*link)->next;
			continue;
		}
		service_event(service, EVENT_ERROR, NULL, -ENOMEM, "checkpoints cannot be read: %s", status_text(-ENOMEM));
		recovery->shortage = -ENOMEM;
	}
	if (!recovery->readings)
		end(service, now);
}

/*
 * Begins a round: looks at everything on disk, or, if the daemon knows what is there, at the models that somebody waits for.
 * retries: also at models that could not be read.
 */
static void begin(struct service *service, const struct instant *now, bool retries)
{
	struct recovery *recovery = &service->recovery;

	recovery->running = true;
	recovery->seeks = recovery->settled && !recovery->blind.text[0] && !recovery->vacant;
	recovery->retries = retries || !recovery->seeks;
	recovery->left_count = 0;
	for (struct left_model *left = recovery->left; left; left = left->next)
		left->sought = left->failed = false;
	recovery->shortage = 0;
	if (recovery->seeks) {
		advance(service, now);
		return;
	}
	names_free(recovery->order);
	recovery->begun_count = 0;
	recovery->order->work = FILE_MODELS;
	recovery->order->wall_us = now->wall_us;
	recovery->order->status = 0;
	recovery->order->reason.text[0] = '\0';
	recovery->lists = true;
	service->host.file_write(service->host.context, recovery->order);
}

/* ---- what the host has done --------------------------------------------------------------------------------------- */

/* Goes on when the host has said which models are on disk, or why it cannot. */
static void listed(struct service *service, const struct instant *now)
{
	struct recovery *recovery = &service->recovery;
	struct file_order *order = recovery->order;
	const char *why = order->reason.text[0] ? order->reason.text : status_text(order->status);

	recovery->lists = false;
	if (reading_is_shortage(order->status)) {
		service_event(service, EVENT_ERROR, NULL, order->status, "checkpoints cannot be looked for: %s", why);
		recovery->shortage = order->status;
	} else if (order->status == -ENOTDIR || order->status == -ELOOP) {
		/* Somebody has put a file or a link in the place of the directory: no daemon has written there. */
		service_event(service, EVENT_ERROR, NULL, order->status, "%s", why);
		order->status = 0;
	} else if (order->status != 0) {
		reason_set(&recovery->blind, 0, "%s", why);
	} else if (order->reason.text[0]) {
		service_event(service, EVENT_WARNING, NULL, 0, "%s", why);
	}
	advance(service, now);
}

bool recover_done(struct service *service, const struct instant *now, struct file_order *order)
{
	struct reading *reading = service->recovery.readings;

	if (order == service->recovery.order) {
		listed(service, now);
		return true;
	}
	while (reading && order != &reading->order)
		reading = reading->next;
	if (!reading)
		return false;
	reading_done(service, now, reading);
	advance(service, now);
	return true;
}

void recover_memory(struct service *service, const struct instant *now, const struct model *model, const struct reason *lack)
{
	struct reading *reading = service->recovery.readings;

	while (reading && reading->model != model)
		reading = reading->next;
	if (!reading)
		return;
	reading_memory(service, now, reading, lack);
	advance(service, now);
}

/* ---- when -------------------------------------------------------------------------------------------------------- */

int recover_from_checkpoints(struct service *service, const struct instant *now)
{
	struct recovery *recovery = &service->recovery;

	if (!checkpoint_possible(service))
		return 0;
	recovery->order = calloc(1, sizeof *recovery->order);
	if (!recovery->order)
		return -ENOMEM;
	begin(service, now, true);
	return 0;
}

uint64_t recover_due_ms(const struct service *service)
{
	const struct recovery *recovery = &service->recovery;

	return recovery->settled && !recovery->running && !service->stopping ? recovery->retry_ms : UINT64_MAX;
}

void recover_tick(struct service *service, const struct instant *now)
{
	if (recover_due_ms(service) <= now->monotonic_ms)
		begin(service, now, true);
}

bool recover_settle(struct service *service, const struct instant *now)
{
	struct recovery *recovery = &service->recovery;

	if (recovery->ended)
		return true;
	if (!recovery->is_wanted || !recovery->settled || service->stopping)
		return false;
	recovery->is_wanted = false;
	if (!recovery->running)
		begin(service, now, false);
	else if (!recovery->lists)
		advance(service, now);
	return recovery->ended;
}

/* ---- who asks ---------------------------------------------------------------------------------------------------- */

/*
 * Whether a request waits until a model has been read, which begins as soon as the request in hand is over. A request that has
 * waited in vain does not wait again.
 */
static bool is_wanted(struct service *service, struct left_model *left, bool is_first)
{
	if (!left || !service->recovery.settled || service->stopping || (!left->wanted && !is_first && left->cause != LEFT_ENDED))
		return false;
	if (!left->wanted) {
		left->wanted = service->recovery.is_wanted = true;
		left->sought = left->failed = false;
	}
	return true;
}

/* Whether a model of that name may be on disk, for all that is known. */
static bool is_unsure(const struct service *service, const struct left_model *left)
{
	return service->recovery.blind.text[0] || (left && (left->cause == LEFT_UNREAD || left->cause == LEFT_UNDECIDED));
}

bool recover_waits(struct service *service, const struct instant *now, const char *name, bool is_first)
{
	struct recovery *recovery = &service->recovery;
	struct left_model *left = left_find(service, name);
	/* As long as the state directory is empty, the file system that has everything may still be mounted there. */
	bool is_vacant = recovery->vacant && service->counters.checkpoints_written == 0;

	if (!recovery->settled || service->stopping)
		return false;
	if (is_wanted(service, left, is_first))
		return true;
	if (!is_vacant && !is_unsure(service, left))
		return false;
	if (is_first && !recovery->running)
		begin(service, now, true);
	return recovery->running || (is_unsure(service, left) && now->monotonic_ms < recovery->patient_ms);
}

int recover_ask(struct service *service, const char *name, bool is_first, struct reason *reason)
{
	return is_wanted(service, left_find(service, name), is_first) ? CALL_WAIT : recover_check(service, name, reason);
}

bool recover_is_sure(const struct service *service)
{
	return service->recovery.settled && !service->recovery.blind.text[0] && !service->recovery.has_leftovers;
}

int recover_check(const struct service *service, const char *name, struct reason *reason)
{
	const struct recovery *recovery = &service->recovery;

	if (!recovery->blind.text[0] || left_find(service, name))
		return left_check(service, name, reason);
	return reason_set(reason, STATUS_EBUSY, "model '%s' may be on disk, and that cannot be read: %.300s; the daemon tries "
	                  "again, and nobody begins it anew meanwhile", name, recovery->blind.text);
}

void recover_finish(struct service *service)
{
	struct reading *next;

	left_finish(service);
	for (struct reading *reading = service->recovery.readings; reading; reading = next) {
		next = reading->next;
		reading_free(reading);
	}
	if (service->recovery.order)
		names_free(service->recovery.order);
	free(service->recovery.order);
	service->recovery = (struct recovery){ .running = false };
}

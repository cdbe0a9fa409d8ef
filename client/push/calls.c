/*
 * The calls that push the caller's values, and those that wait for pushes. They do the steps of push.h themselves, or leave some
 * to the library's thread.
 */
#include "client/push/calls.h"

#include "client/connection/error.h"
#include "client/connection/wait.h"
#include "client/push/trainer.h"

#include <math.h>
#include <string.h>

enum {
	GLANCE_MS = 100,      /* to wait for what is mostly there already */
	SILENCE_MS_MIN = 1000, /* on a busy host, a daemon that is well answers within this time */
	SILENCE_PART = 10,     /* a daemon without an answer for 1/10 of the client's timeout is silent */
};

int push_data_check(const struct emad_trainer *trainer, const void *const *data, struct reason *reason)
{
	const struct manifest *manifest = trainer->registration.manifest;

	if (!data)
		return reason_set(reason, STATUS_EARGUMENT, "data is NULL");
	for (uint32_t i = 0; i < manifest->piece_count; i++) {
		const struct piece *piece = &manifest->pieces[i];

		if (!data[i] && piece->element_count > 0)
			return reason_set(reason, STATUS_EARGUMENT, "data[%u] of tensor '%s' is NULL", i,
			                  manifest->tensors[piece->tensor].name);
	}
	return 0;
}

/* ---- what the next push carries ---------------------------------------------------------------------------------- */

int emad_enclose(struct emad_trainer *trainer, const struct emad_enclosure *enclosure)
{
	struct reason reason = {.text = ""};
	struct enclosure *next = NULL;
	int code = trainer_check(trainer, &reason);

	if (code == 0 && enclosure && enclosure->metadata && strlen(enclosure->metadata) > METADATA_BYTES_MAX)
		code = reason_set(&reason, STATUS_ELIMIT, "the metadata have %zu bytes, the limit is %d",
		                  strlen(enclosure->metadata), METADATA_BYTES_MAX);
	if (code == 0 && enclosure)
		code = enclosure_create(enclosure, &next);
	if (code == 0) {
		if (next && trainer->enclosure)
			next->weight = trainer->enclosure->weight;
		enclosure_destroy(trainer->enclosure);
		trainer->enclosure = next;
	}
	return error_report(code, &reason);
}

int emad_weigh(struct emad_trainer *trainer, double weight)
{
	const struct emad_enclosure nothing = {0};
	struct reason reason = {.text = ""};
	int code = trainer_check(trainer, &reason);

	if (code == 0 && (!(weight > 0) || !isfinite(weight)))
		code = reason_set(&reason, STATUS_EARGUMENT, "a weight is a finite number above 0, not %g", weight);
	if (code == 0 && !trainer->enclosure)
		code = enclosure_create(&nothing, &trainer->enclosure);
	if (code == 0)
		trainer->enclosure->weight = weight;
	return error_report(code, &reason);
}

/* ---- in the caller's thread -------------------------------------------------------------------------------------- */

int push_now(struct emad_trainer *trainer, struct push *push, struct emad_push_result *ret_result, struct reason *reason)
{
	int code = background_settle(&trainer->background, push->until_ms, reason) ? STATUS_EBUSY : 0;

	if (code == 0) {
		push->enclosure = trainer->enclosure;
		trainer->enclosure = NULL;
		code = push_take(trainer, push, reason);
	}
	if (code == 0) {
		push_fill(trainer, push);
		code = push_tell(trainer, push, ret_result, reason);
	}
	return push_forget(trainer, push, code, ret_result);
}

int emad_push(struct emad_trainer *trainer, uint64_t step, const void *const *data, unsigned flags, int timeout_ms,
              struct emad_push_result *ret_result)
{
	struct push push = {.step = step, .data = data, .stage = STAGE_NONE, .state = PUSH_GIVEN, .waits = flags & EMAD_PUSH_WAIT};
	struct reason reason = {.text = ""};
	int code = trainer_check(trainer, &reason);

	if (code == 0 && (flags & ~(unsigned)EMAD_PUSH_WAIT))
		code = reason_set(&reason, STATUS_EARGUMENT, "unknown flags %#x", flags);
	if (code == 0)
		code = push_data_check(trainer, data, &reason);
	if (code == 0) {
		push.until_ms = wait_deadline(client_timeout(trainer->client, timeout_ms));
		code = push_now(trainer, &push, ret_result, &reason);
	}
	return error_report(code, &reason);
}

/* ---- in the background ------------------------------------------------------------------------------------------- */

int push_in_background(struct emad_trainer *trainer, const struct push *push, emad_filled *filled, void *context, struct reason *reason)
{
	struct background_push begun = {.push = *push, .filled = filled, .context = context};
	int code = background_start(trainer);

	begun.push.is_in_background = true;
	begun.push.enclosure = trainer->enclosure;
	if (code == 0)
		code = background_begin(&trainer->background, &begun, reason);
	if (code == 0)
		trainer->enclosure = NULL;
	return code;
}

static int push_begin(struct emad_trainer *trainer, struct push *push, struct reason *reason)
{
	int code = push_data_check(trainer, push->data, reason);

	if (code == 0 && !trainer->given.data)
		code = given_init(&trainer->given, trainer->registration.manifest);
	if (code)
		return code;
	if (background_settle(&trainer->background, client_deadline(client_timeout(trainer->client, -1)), reason) != 0)
		return STATUS_EBUSY;
	given_take(&trainer->given, push->data);
	watched_begin(&trainer->watched);
	push->data = trainer->given.data;
	return push_in_background(trainer, push, NULL, NULL, reason);
}

int emad_push_begin(struct emad_trainer *trainer, uint64_t step, const void *const *data)
{
	struct push push = {.step = step, .data = data, .stage = STAGE_NONE, .state = PUSH_GIVEN};
	struct reason reason = {.text = ""};
	int code = trainer_check(trainer, &reason);

	if (code == 0)
		code = push_begin(trainer, &push, &reason);
	return error_report(code, &reason);
}

/* Copies the values in the caller's thread, and leaves the rest to the library's. After a failure the next push carries the enclosure. */
static int push_copy(struct emad_trainer *trainer, struct push *push, struct reason *reason)
{
	int code = push_data_check(trainer, push->data, reason);

	if (code == 0)
		code = background_drain(&trainer->background, push->until_ms, reason);
	if (code)
		return code == STATUS_ETIMEOUT ? STATUS_EBUSY : code;
	push->enclosure = trainer->enclosure;
	code = push_take(trainer, push, reason);
	if (code == 0) {
		push_fill(trainer, push);
		push->data = NULL;
		code = push_in_background(trainer, push, NULL, NULL, reason);
		if (code == 0)
			return 0;
	}
	if (code == PUSH_SKIP)
		trainer->enclosure = NULL;
	else
		push->enclosure = NULL;
	return push_forget(trainer, push, code, NULL);
}

int emad_push_copy(struct emad_trainer *trainer, uint64_t step, const void *const *data, int timeout_ms)
{
	struct push push = {.step = step, .data = data, .stage = STAGE_NONE, .state = PUSH_GIVEN};
	struct reason reason = {.text = ""};
	int code = trainer_check(trainer, &reason);

	if (code == 0) {
		push.until_ms = wait_deadline(client_timeout(trainer->client, timeout_ms));
		code = push_copy(trainer, &push, &reason);
	}
	return error_report(code, &reason);
}

int emad_trainer_changed(struct emad_trainer *trainer, emad_changed *changed, void *context)
{
	struct reason reason = {.text = ""};
	int code = trainer_check(trainer, &reason);

	if (code == 0 &&
	    background_settle(&trainer->background, client_deadline(client_timeout(trainer->client, -1)), &reason) != 0)
		code = STATUS_EBUSY;
	if (code == 0) {
		trainer->changed = changed;
		trainer->changed_context = context;
	}
	return error_report(code, &reason);
}

/* ---- waiting ----------------------------------------------------------------------------------------------------- */

int emad_fence(struct emad_trainer *trainer, int timeout_ms)
{
	struct reason reason = {.text = ""};
	int code = trainer_check(trainer, &reason);

	if (code == 0)
		code = background_fence(&trainer->background, wait_deadline(client_timeout(trainer->client, timeout_ms)), &reason);
	return error_report(code, &reason);
}

static int64_t sooner(int64_t a_ms, int64_t b_ms)
{
	return a_ms < b_ms ? a_ms : b_ms;
}

static int trainer_await(struct emad_trainer *trainer, int64_t deadline_ms, struct reason *reason)
{
	int silence_ms = trainer->client->timeout_ms / SILENCE_PART;

	if (silence_ms < SILENCE_MS_MIN)
		silence_ms = SILENCE_MS_MIN;
	for (;;) {
		int64_t glance_ms = trainer->is_silent ? 0 : sooner(deadline_ms, wait_deadline(GLANCE_MS));
		int code = background_settle(&trainer->background, glance_ms, reason);

		if (code == 0)
			break;
		/* Asked twice: if the whole host was suspended, the first wait ends at once, and the daemon answers right after. */
		trainer->is_silent = trainer->is_silent || (!client_answers(trainer->client, wait_deadline(silence_ms)) &&
		                                            !client_answers(trainer->client, wait_deadline(GLANCE_MS)));
		if (trainer->is_silent)
			return reason_set(reason, STATUS_EBUSY, "the daemon does not answer, and the previous push is still in progress");
		if (wait_left_ms(deadline_ms) == 0)
			return code;
	}
	trainer->is_silent = trainer->is_silent && !client_answers(trainer->client, wait_deadline(GLANCE_MS));
	return trainer->is_silent ? reason_set(reason, STATUS_EBUSY, "the daemon does not answer") : 0;
}

int emad_settle(struct emad_trainer *trainer, int timeout_ms)
{
	struct reason reason = {.text = ""};
	int code = trainer_check(trainer, &reason);

	if (code == 0 && trainer->background.trainer)
		code = trainer_await(trainer, wait_deadline(client_timeout(trainer->client, timeout_ms)), &reason);
	return error_report(code, &reason);
}

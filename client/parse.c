/*
 * Parses texts that people type as the daemon and emactl do, for programs with command lines of their own.
 */
#include "client/emad.h"

#include "client/connection/error.h"
#include "proto/schedule/profile.h"
#include "proto/schedule/schedule_text.h"
#include "proto/util/name.h"
#include "proto/util/quantity.h"
#include "proto/wire/limits.h"

#include <math.h>
#include <string.h>

static int parse(enum quantity kind, const char *text, const char *wanted, uint64_t *ret_value)
{
	struct reason reason = {.text = ""};
	int code = 0;

	if (!text || !ret_value)
		code = reason_set(&reason, STATUS_EARGUMENT, "%s is NULL", text ? "the result" : "text");
	else if (quantity_parse(kind, text, ret_value) != 0)
		code = reason_set(&reason, STATUS_EARGUMENT, "'%.100s' is not %s%s", text, wanted, quantity_hint(text));
	return error_report(code, &reason);
}

int emad_count_parse(const char *text, uint64_t *ret_count)
{
	return parse(QUANTITY_COUNT, text, "a whole number such as 100000 or 1e5", ret_count);
}

int emad_bytes_parse(const char *text, uint64_t *ret_bytes)
{
	return parse(QUANTITY_BYTES, text, "a size such as 512M or 8G", ret_bytes);
}

int emad_schedule_rhythm(const char *schedule, uint64_t *ret_every, uint64_t *ret_rest)
{
	struct reason reason = {.text = ""};
	struct schedule parsed;
	int code = 0;

	if (!schedule || !ret_every || !ret_rest)
		code = reason_set(&reason, STATUS_EARGUMENT, "%s is NULL", schedule ? "the result" : "schedule");
	if (code == 0)
		code = schedule_parse(schedule, &parsed, &reason);
	if (code == 0 && schedule_rhythm(&parsed, ret_every, ret_rest) != 0)
		code = reason_set(&reason, STATUS_ELIMIT,
				  "the update interval of the schedule '%.100s' is too long: choose a shorter "
				  "interval",
				  schedule);
	return error_report(code, &reason);
}

int emad_profile_decay(const char *profile, uint64_t update, double *ret_decay)
{
	const struct schedule_call call = {.n = update, .step = update, .step_previous = update - 1};
	struct reason reason = {.text = ""};
	struct profile parsed = {0};
	int code;

	if (!profile || !ret_decay)
		code = reason_set(&reason, STATUS_EARGUMENT, "%s is NULL", profile ? "the result" : "profile");
	else if (update == 0)
		code = reason_set(&reason, STATUS_EARGUMENT,
				  "the update number must not be 0: updates are counted from 1");
	else
		code = profile_parse(profile, strlen(profile), &parsed, &reason);
	for (int32_t rule = -1; code == 0 && rule < (int32_t)parsed.rule_count; rule++) {
		const struct schedule schedule = profile_schedule(&parsed, rule);
		const double decay = schedule_at(&schedule, &call).decay;

		if (rule < 0 || decay < *ret_decay)
			*ret_decay = decay;
	}
	return error_report(code, &reason);
}

/* Parses a profile, and describes a tensor to its rules. ret_tensor->name has room for any name. */
static int describe(const char *profile, const struct emad_tensor *given, struct profile *ret_profile,
		    struct tensor *ret_tensor, struct reason *reason)
{
	int code;

	if (!profile || !given->name || (unsigned)given->dtype >= DTYPE_COUNT)
		return reason_set(reason, STATUS_EARGUMENT, "an argument is NULL, or %d is not a valid dtype",
				  (int)given->dtype);
	code = tensor_name_check(given->name, strlen(given->name), reason);
	if (code)
		return code;
	strcpy(ret_tensor->name, given->name);
	ret_tensor->dtype = (enum dtype)given->dtype;
	ret_tensor->is_buffer = given->flags & EMAD_TENSOR_BUFFER;
	ret_tensor->is_marked = given->flags & EMAD_TENSOR_MARKED;
	return profile_parse(profile, strlen(profile), ret_profile, reason);
}

int emad_profile_dtype(const char *profile, const char *name, int dtype, uint32_t flags, int *ret_dtype)
{
	const struct emad_tensor given = {.name = name, .dtype = (enum emad_dtype)dtype, .flags = flags};
	char canonical[TENSOR_NAME_BYTES_MAX + 1];
	struct tensor tensor = {.name = canonical};
	struct reason reason = {.text = ""};
	struct profile parsed = {0};
	struct profile_choice choice;
	int code = describe(ret_dtype ? profile : NULL, &given, &parsed, &tensor, &reason);

	if (code)
		return error_report(code, &reason);
	choice = profile_choose(&parsed, &tensor);
	*ret_dtype = choice.entry == ENTRY_DROP ? -1 : (int)choice.dtype;
	return error_report(0, &reason);
}

static enum schedule_action action_of(enum schedule_entry entry, enum schedule_action averaged, bool is_first)
{
	switch (entry) {
	case ENTRY_AVERAGE:
		return averaged;
	case ENTRY_COPY:
		return ACTION_COPY;
	case ENTRY_FIRST:
		return is_first ? ACTION_COPY : ACTION_NOOP;
	case ENTRY_FREEZE:
	case ENTRY_DROP:
		break;
	}
	return ACTION_NOOP;
}

static int advance(const struct profile *profile, const struct tensor *tensor, const struct schedule_gap *gap,
		   struct emad_position *position, struct emad_action *ret_action, struct reason *reason)
{
	const struct schedule_state before = {position->calls, position->updates, position->decay_rest,
					      (uint32_t)position->fired};
	const struct profile_choice choice = profile_choose(profile, tensor);
	const struct schedule schedule = profile_schedule(profile, choice.rule);
	const bool is_averaged = choice.entry == ENTRY_AVERAGE;
	struct schedule_state after = before, of_rule = before;
	struct schedule_result result;

	if (schedule_part(&profile->schedule) != PART_ALONE)
		return reason_set(reason, STATUS_ESCHEDULE, "this EMA is computed from two others");
	if (is_averaged && schedule.precision == PRECISION_MODEL && dtype_bytes(tensor->dtype) < sizeof(float))
		return reason_set(reason, STATUS_ESCHEDULE, "the daemon rounds each operation to half precision");
	/* A rule's own decay starts from the state of the profile's schedule in each update. */
	result = schedule_advance(&schedule, &of_rule, gap);
	(void)schedule_advance(&profile->schedule, &after, gap);
	*ret_action = (struct emad_action){
		.action = schedule_action_name(action_of(choice.entry, result.action, before.calls == 0 && after.calls > 0)),
		.form = schedule_form_name(schedule.form),
		.decay = choice.dtype == DTYPE_F32 ? schedule_decay_rounded(&schedule, result.decay) : result.decay,
		.dtype = is_averaged ? (int)choice.dtype : -1,
		.group = (int)choice.entry * (RULE_COUNT_MAX + 1) + choice.rule + 1,
	};
	*position = (struct emad_position){gap->step, after.calls, after.updates, after.decay_rest, after.fired};
	return 0;
}

int emad_profile_advance(const char *profile, const struct emad_tensor *tensor, uint64_t step, double weight,
			 struct emad_position *position, struct emad_action *ret_action)
{
	char name[TENSOR_NAME_BYTES_MAX + 1];
	struct reason reason = {.text = ""};
	struct profile parsed = {0};
	struct tensor described = {.name = name};
	struct schedule_gap gap = {.call_count = 1, .step = step, .weight = weight, .stride = 1};
	int code;

	if (!tensor || !position || !ret_action || step <= position->step || !(weight >= 0 && isfinite(weight)))
		return error_report(reason_set(&reason, STATUS_EARGUMENT,
					       "an argument is NULL, the weight is negative or not finite, or the step "
					       "is not after the position's"),
				    &reason);
	code = describe(profile, tensor, &parsed, &described, &reason);
	gap.step_previous = position->step;
	if (weight == 0)
		gap.call_count = step - position->step;
	return error_report(code ? code : advance(&parsed, &described, &gap, position, ret_action, &reason), &reason);
}

int emad_schedule_parse(const char *text, char *schedule, size_t capacity)
{
	struct reason reason = {.text = ""};
	struct schedule parsed;
	int code = 0;

	_Static_assert((int)EMAD_SCHEDULE_BYTES == (int)SCHEDULE_BYTES_MAX + 1, "the longest fits");
	if (!text || !schedule)
		code = reason_set(&reason, STATUS_EARGUMENT, "%s is NULL", text ? "schedule" : "text");
	if (code == 0)
		code = schedule_parse(text, &parsed, &reason);
	if (code == 0)
		code = schedule_format(&parsed, schedule, capacity);
	return error_report(code, &reason);
}

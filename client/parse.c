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

int emad_profile_dtype(const char *profile, const char *name, int dtype, uint32_t flags, int *ret_dtype)
{
	char canonical[TENSOR_NAME_BYTES_MAX + 1];
	const struct tensor tensor = {
		.name = canonical,
		.dtype = (enum dtype)dtype,
		.is_buffer = flags & EMAD_TENSOR_BUFFER,
		.is_marked = flags & EMAD_TENSOR_MARKED,
	};
	struct reason reason = {.text = ""};
	struct profile parsed = {0};
	struct profile_choice choice;
	int code;

	if (!profile || !name || !ret_dtype || (unsigned)dtype >= DTYPE_COUNT)
		code = reason_set(&reason, STATUS_EARGUMENT, "an argument is NULL, or %d is not a valid dtype", dtype);
	else if ((code = tensor_name_check(name, strlen(name), &reason)) == 0)
		code = profile_parse(profile, strlen(profile), &parsed, &reason);
	if (code)
		return error_report(code, &reason);
	strcpy(canonical, name);
	choice = profile_choose(&parsed, &tensor);
	*ret_dtype = choice.entry == ENTRY_DROP ? -1 : (int)choice.dtype;
	return error_report(0, &reason);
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

/*
 * Keeps a list of engines. See engines.h.
 */
#include "daemon/core/model/engines.h"

#include <ctype.h>
#include <stdio.h>
#include <string.h>

/* Nothing but a host and a port gets in: other parts of a URL may hold passwords and keys. */
static bool name_write(struct text place, char name[ENGINE_NAME_BYTES_MAX + 1])
{
	size_t count = place.count < ENGINE_NAME_BYTES_MAX ? place.count : ENGINE_NAME_BYTES_MAX;

	for (size_t i = 0; i < place.count; i++)
		if (!isalnum((unsigned char)place.bytes[i]) && (!place.bytes[i] || !strchr(".:-_[]", place.bytes[i])))
			return false;
	snprintf(name, ENGINE_NAME_BYTES_MAX + 1, "%.*s", (int)count, place.bytes);
	return count > 0;
}

int engines_note(struct engines *engines, struct text place, const uint64_t *step, uint64_t now_ms, struct reason *reason)
{
	struct engine engine = { .has_step = step != NULL, .step = step ? *step : 0, .heard_ms = now_ms };
	uint32_t i = 0;

	if (!name_write(place, engine.name))
		return reason_set(reason, STATUS_EARGUMENT,
		                  "an inference engine must be given as host and port, such as gpu1:30000");
	while (i < engines->count && strcmp(engines->items[i].name, engine.name) != 0)
		i++;
	if (i == ENGINE_COUNT_MAX)
		return reason_set(reason, STATUS_ELIMIT, "only the first %d inference engines of a model are shown",
		                  ENGINE_COUNT_MAX);
	engines->items[i] = engine;
	engines->count += i == engines->count;
	return 0;
}

void engines_sweep(struct engines *engines, uint64_t now_ms)
{
	uint32_t left = 0;

	for (uint32_t i = 0; i < engines->count; i++)
		if (now_ms - engines->items[i].heard_ms < ENGINE_FORGET_MS)
			engines->items[left++] = engines->items[i];
	engines->count = left;
}

/*
 * See posthoc_history.h.
 */
#include "client/stored/posthoc_history.h"

#include <string.h>

#include "proto/format/json_read.h"

struct entry {
	uint64_t step, updates;
	char change[16];
};

static bool entry_read(struct json_read *reader, struct entry *ret_entry)
{
	struct reason ignored;
	char key[16];
	int code;

	*ret_entry = (struct entry){.step = 0};
	if (!json_read_take(reader, '{'))
		return false;
	do {
		if (json_read_word(reader, key, sizeof key, &ignored) != 0 || !json_read_take(reader, ':'))
			return false;
		if (strcmp(key, "step") == 0)
			code = json_read_number(reader, &ret_entry->step, &ignored);
		else if (strcmp(key, "updates") == 0)
			code = json_read_number(reader, &ret_entry->updates, &ignored);
		else if (strcmp(key, "change") == 0)
			code = json_read_word(reader, ret_entry->change, sizeof ret_entry->change, &ignored);
		else
			code = json_read_skip(reader, &ignored);
	} while (code == 0 && json_read_take(reader, ','));
	return code == 0 && json_read_take(reader, '}');
}

static bool is(const struct entry *entry, const char *change)
{
	return strcmp(entry->change, change) == 0;
}

uint64_t posthoc_history_break(const char *history)
{
	struct json_read reader = {history, history, history ? history + strlen(history) : NULL};
	struct entry entry, first = {.step = 0};

	for (char before = '['; history && json_read_take(&reader, before) && entry_read(&reader, &entry);
	     before = ',') {
		/* A seed of a single update stands in for values that are lost: it is no average of the steps before
		 * it. */
		const bool breaks = is(&entry, "continued") || is(&entry, "started") ||
				    (is(&entry, "seeded") && entry.updates <= 1 && entry.step > 1);
		const bool restores = is(&entry, "seeded") ? entry.step <= first.step || is(&first, "started")
							   : !is(&entry, "schedule") && entry.step < first.step;

		if (restores || first.step == 0)
			first = breaks ? entry : (struct entry){.step = 0};
	}
	return first.step;
}

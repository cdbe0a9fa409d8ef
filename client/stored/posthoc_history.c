/*
 * See posthoc_history.h.
 */
#include "client/stored/posthoc_history.h"

#include <string.h>

#include "proto/format/json_member.h"
#include "proto/format/json_text.h"

struct entry {
	uint64_t step, updates;
	const char *change;
};

static bool is(const struct entry *entry, const char *change)
{
	return strcmp(entry->change, change) == 0;
}

int posthoc_history_break(const char *history, uint64_t *ret_step)
{
	struct entry first = {.change = ""};
	json_t *rows;
	const int code = json_text_parse_optional(history, &rows);

	for (size_t i = 0; i < json_array_size(rows); i++) {
		const json_t *row = json_array_get(rows, i);
		const struct entry entry = {member_number(row, "step", 0), member_number(row, "updates", 0),
					    member_string(row, "change")};
		/* A seed of a single update stands in for values that are lost: it is no average of the steps before
		 * it. */
		const bool breaks = is(&entry, "continued") || is(&entry, "started") ||
				    (is(&entry, "seeded") && entry.updates <= 1 && entry.step > 1);
		const bool restores = is(&entry, "seeded") ? entry.step <= first.step || is(&first, "started")
							   : !is(&entry, "schedule") && entry.step < first.step;

		if (restores || first.step == 0)
			first = breaks ? entry : (struct entry){.change = ""};
	}
	json_decref(rows);
	*ret_step = first.step;
	return code;
}

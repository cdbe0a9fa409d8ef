/*
 * Takes a labelled value, unless another number may be the result. See printed_metric.h.
 */
#include "client/emactl/watch/printed_metric.h"

#include "client/emactl/watch/printed_label.h"
#include "client/emactl/watch/printed_text.h"

#include <math.h>
#include <string.h>

/* Whether a line has nothing but one value, as print(accuracy) leaves it. */
static bool is_value_line(const char *line)
{
	struct printed_number number;

	return printed_number_read(line + strspn(line, " "), 0, &number) &&
	       (number.is_wrapped ? !number.is_ambiguous && line[strspn(line, " ")] != '['
	                          : number.end + strspn(number.end, " %") == printed_line_end(line));
}

/* What stands outside of progress bars. */
struct numbers {
	bool has_any;
	bool has_value; /* a line has nothing but a value; `value` is the last such */
	struct printed_number value;
};

static struct numbers numbers_find(const char *text)
{
	struct numbers found = {0};

	for (const char *line = text, *end; *line; line = end + (*end != '\0')) {
		struct printed_number number;

		end = printed_line_end(line);
		if (memchr(line, PRINTED_BAR, (size_t)(end - line)) || !printed_number_next(line, line, &number))
			continue;
		found.has_any = true;
		if (is_value_line(line)) {
			found.has_value = true;
			found.value = number;
		}
	}
	return found;
}

struct printed_metric printed_metric_find(const char *output, const char *errors, const char *name, bool is_only)
{
	const struct labelled printed = printed_label_find(output, name), logged = printed_label_find(errors, name);
	const struct numbers numbers = numbers_find(output);
	const bool is_printed = printed.rank > LABEL_WEAK && !printed.is_in_bar;
	const struct labelled *best = is_printed || printed.rank >= logged.rank ? &printed : &logged;
	const bool has_rival = !logged.is_ambiguous && logged.rank > LABEL_NONE && printed.rank > LABEL_NONE &&
			       printed.rank < LABEL_KEY && printed.value != logged.value;
	/* A progress bar shows running values, of which a number on a line of its own may be the result. */
	const bool has_lone_rival = is_only && numbers.has_value && (best->is_in_bar || !numbers.value.is_integer) &&
				    best->rank < LABEL_KEY && islessgreater(numbers.value.value, best->value);

	if (best->rank == LABEL_NONE)
		return (struct printed_metric){numbers.has_any ? METRIC_UNNAMED : METRIC_MISSING, (double)NAN, NULL};
	if (best->is_ambiguous || has_rival || has_lone_rival)
		return (struct printed_metric){METRIC_AMBIGUOUS, (double)NAN, best->line};
	return (struct printed_metric){METRIC_CERTAIN, best->value, best->line};
}

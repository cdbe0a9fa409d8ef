/*
 * Chooses between labelled values and bare numbers. See printed_metric.h.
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

/* Finds the last number outside of progress bars. One in a line that mentions the name beats later ones within other sentences. */
static struct printed_metric bare_find(const char *text, const char *name)
{
	struct printed_metric found = {.value = (double)NAN};
	bool is_mentioned = false;

	for (const char *line = text, *end; *line; line = end + (*end != '\0')) {
		struct printed_number number = {.end = line};
		unsigned count = 0;

		end = printed_line_end(line);
		if (memchr(line, PRINTED_BAR, (size_t)(end - line)))
			continue;
		while (printed_number_next(line, number.end, &number))
			count++;
		if (count == 0)
			continue;
		found.certainty = count == 1 && !found.line && !number.is_ambiguous ? METRIC_CERTAIN : METRIC_UNLABELLED;
		if (is_mentioned && !printed_label_is_in(line, name) && !is_value_line(line))
			continue;
		is_mentioned = printed_label_is_in(line, name);
		found.value = number.value;
		found.line = line;
	}
	return found;
}

static struct printed_metric metric_of(struct labelled found)
{
	return (struct printed_metric){found.rank > LABEL_WEAK && !found.is_ambiguous ? METRIC_CERTAIN : METRIC_AMBIGUOUS, found.value, found.line};
}

struct printed_metric printed_metric_find(const char *output, const char *errors, const char *name, bool is_only)
{
	const struct labelled printed = printed_label_find(output, name);
	struct printed_metric bare = {.value = (double)NAN};
	struct labelled logged;

	if (printed.rank > LABEL_WEAK)
		return metric_of(printed);
	if (is_only)
		bare = bare_find(output, name);
	if (bare.line && is_value_line(bare.line))
		return bare;
	logged = printed_label_find(errors, name);
	if (logged.rank > LABEL_WEAK)
		return metric_of(logged);
	if (bare.certainty == METRIC_CERTAIN)
		return bare;
	if (printed.rank == LABEL_WEAK || logged.rank == LABEL_WEAK)
		return metric_of(printed.rank == LABEL_WEAK ? printed : logged);
	return bare;
}

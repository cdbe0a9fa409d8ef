/*
 * Goes through a text once, and weighs each place where the name stands beside a number. See printed_label.h.
 *
 * Programs print a name several times for two reasons. A running value is replaced by later ones, so the last counts. Values of
 * several tasks or splits are different quantities, so the choice is a guess. They are told apart by the words in front of the name,
 * and by whether they belong to one block: one line, table or JSON object.
 */
#include "client/emactl/watch/printed_label.h"

#include "client/emactl/watch/printed_table.h"
#include "client/emactl/watch/printed_text.h"
#include "proto/util/number.h"
#include "proto/util/score_name.h"

#include <ctype.h>
#include <math.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>
#include <strings.h>

/* LEAD_BYTES_MAX bounds the work for each match in a very long line. */
enum { DEPTH_MAX = 16, LEAD_BYTES_MAX = 400 };

static const char JOINERS[] = "_-/ ";
static const char *const OTHER_QUANTITIES[] = {"train", "training", "best", "max", "min", "previous", "baseline", "target", "std", NULL};
static const char *const COUNTERS[] = {"step", "iter", "iteration", "batch", "epoch", NULL};
static const char *const SUMMARIES[] = {"all", "mean", "average", "avg", "total", "overall", NULL};

struct span {
	const char *begin, *end;
};

struct match {
	struct labelled found;
	const char *block;
	unsigned depth;
	uint64_t lead;   /* a hash of the letters from the beginning of the line to the end of the label */
	bool is_running; /* the line counts steps or batches */
};

struct scan {
	const char *context; /* words that must stand near the label, separated by '/' or ',' */
	struct span line;
	const char *block;
	bool has_bar;
	struct span row_title; /* in a table: the latest first cell that was not empty */
	unsigned depth;        /* of braces */
	struct span keys[DEPTH_MAX];
	struct match best;
};

/* ---- words ---------------------------------------------------------------------------------------------------- */

static bool is_one_of(char c, const char *set)
{
	return c && strchr(set, c);
}

static bool has_word(struct span span, const char *word, size_t bytes, bool (*is_word)(char))
{
	for (const char *at = span.begin; at && at + bytes <= span.end; at++)
		if (strncasecmp(at, word, bytes) == 0 && (at == span.begin || !is_word(at[-1])) && !is_word(at[bytes]))
			return true;
	return false;
}

static bool is_letter(char c)
{
	return isalpha((unsigned char)c);
}

static bool has_any(struct span span, const char *const *words)
{
	for (; *words; words++)
		if (has_word(span, *words, strlen(*words), is_letter))
			return true;
	return false;
}

bool printed_label_is_in(const char *line, const char *name)
{
	return has_word((struct span){line, printed_line_end(line)}, name, strlen(name), printed_is_word);
}

/* Whether every word of the context stands in the row, or within braces in the enclosing keys. */
static bool context_fits(const struct scan *scan, struct span near)
{
	for (const char *word = scan->context; *(word += strspn(word, "/,")); word += strcspn(word, "/,")) {
		const size_t bytes = strcspn(word, "/,");
		bool is_there = has_word(near, word, bytes, printed_is_word) || has_word(scan->row_title, word, bytes, printed_is_word);

		for (unsigned i = 0; i < scan->depth && i < DEPTH_MAX; i++)
			is_there |= has_word(scan->keys[i], word, bytes, printed_is_word);
		if (!is_there)
			return false;
	}
	return true;
}

/* ---- labels --------------------------------------------------------------------------------------------------- */

/* The end of the name, if it stands at `at` and begins a word there; else NULL. */
static const char *name_match(const char *line, const char *at, const char *name)
{
	if (at > line && isalnum((unsigned char)at[-1]) && !(islower((unsigned char)at[-1]) && isupper((unsigned char)*at)))
		return NULL;
	for (; *name; name++, at++)
		if (tolower((unsigned char)*at) != tolower((unsigned char)*name) && !(is_one_of(*at, JOINERS) && is_one_of(*name, JOINERS)))
			return NULL;
	return at;
}

/* Skips what may follow a name without making it another metric: "_epoch", " (%)", "(B)", lm-eval's ",none", "/dataloader_idx_0". */
static const char *suffix_skip(const char *at)
{
	const char *open = at + (*at == ' ');
	const size_t word = *at ? strspn(at + 1, "abcdefghijklmnopqrstuvwxyz0123456789_-") : 0;

	if (*open == '(' || *open == '[') {
		const char *close = open + 1 + strcspn(open + 1, "()[]\n");

		return is_one_of(*close, ")]") && !number_is_digit(open[1]) ? close + 1 : at;
	}
	if (is_one_of(*at, JOINERS) && (strncasecmp(at + 1, "score", 5) == 0 || (*at == '_' && strncmp(at + 1, "epoch", 5) == 0)))
		return at + 6;
	if (strncmp(at, "Score", 5) == 0)
		return at + 5;
	if (is_letter(at[*at != '\0']) && (*at == '/' || (*at == ',' && is_one_of(at[1 + word], "\"'") && at[2 + word] == ':')))
		return at + 1 + word;
	return at;
}

/* Goes back over what is joined to the front of a name: "eval_", "metrics/", "Multiclass". */
static const char *prefix_skip(const char *line, const char *at)
{
	while (at > line && (isalnum((unsigned char)at[-1]) || is_one_of(at[-1], "_-/.")))
		at--;
	return at;
}

static enum label_rank label_rank(const struct scan *scan, struct span name, struct span label)
{
	const char *word = label.begin > scan->line.begin && label.begin[-1] == ' ' ? prefix_skip(scan->line.begin, label.begin - 1) : label.begin;

	if (has_any((struct span){word, name.begin}, OTHER_QUANTITIES) || has_any((struct span){name.end, label.end}, OTHER_QUANTITIES))
		return LABEL_WEAK;
	return label.begin == name.begin && label.end == name.end ? LABEL_EXACT : LABEL_AFFIXED;
}

/* ---- values --------------------------------------------------------------------------------------------------- */

static bool is_missing(const char *at)
{
	static const char *const WORDS[] = {"null", "none", "n/a", NULL};

	at += is_one_of(*at, "\"'");
	for (const char *const *word = WORDS; *word; word++)
		if (strncasecmp(at, *word, strlen(*word)) == 0 && !printed_is_word(at[strlen(*word)]))
			return true;
	return false;
}

/* Of several numbers in a row of a table, takes the one in front of a ±, as lm-eval prints its results. */
static void row_check(const struct scan *scan, struct printed_number *number)
{
	struct printed_number next;
	const char *at = number->end + strspn(number->end, " %|\t");

	if (*scan->block != '|') {
		number->is_ambiguous |= printed_number_read(at, 0, &next) && !next.is_integer && !next.is_wrapped;
		return;
	}
	while (*at != '~' && printed_number_next(scan->line.begin, at, &next)) {
		at = next.end + strspn(next.end, " %|");
		number->value = *at == '~' ? next.value : number->value;
		number->is_ambiguous = true;
	}
}

/* Whether a label begins a cell of CSV. In a sentence the number after a comma belongs to the next clause. */
static bool begins_cell(const struct scan *scan, struct span label, char delimiter)
{
	const char *at = label.begin - (label.begin > scan->line.begin && label.begin[-1] == '"');

	return scan->depth == 0 && (at == scan->line.begin || at[-1] == delimiter);
}

/* Reads the value behind a label. */
static bool value_read(const struct scan *scan, struct span label, struct printed_number *ret_number)
{
	const char *gap = label.end + strspn(label.end, "\"'*`"), *at = gap + strspn(gap, " \t|.:=*");
	bool is_assigned;
	char delimiter = 0;

	at -= at > gap && at[-1] == '.' && !(at - gap > 1 && at[-2] == '.');
	is_assigned = strcspn(gap, ":=") < (size_t)(at - gap);
	if (strncmp(at, "->", 2) == 0 || (at > gap && at[-1] == '=' && *at == '>'))
		at += strspn(at, "-") + 1;
	else if (at > gap && (strncmp(at, "is ", 3) == 0 || strncmp(at, "of ", 3) == 0))
		at += 2 + (at[2] == ':');
	else if (is_one_of(*at, ",;") && begins_cell(scan, label, *at))
		for (delimiter = *at; *at == delimiter || *at == ' ' || (*at == '"' && is_one_of(at[1], "\" ,;"));)
			at++;
	if (at == label.end)
		return false;
	at += strspn(at, " ");
	if (is_assigned && is_missing(at)) {
		*ret_number = (struct printed_number){.value = (double)NAN, .end = at};
		return true;
	}
	if (!printed_number_read(at, delimiter, ret_number))
		return false;
	if (is_assigned)
		return true;
	/* Not "accuracy of 5000 images", "accuracy: 2025-01-31" or a counter in brackets. */
	if (*at == '[' || (ret_number->is_integer && (is_one_of(*ret_number->end, "-:") || is_letter(ret_number->end[*ret_number->end == ' ']))))
		return false;
	row_check(scan, ret_number);
	return true;
}

/* ---- choosing ------------------------------------------------------------------------------------------------- */

static void match_offer(struct scan *scan, struct match match)
{
	const struct match *best = &scan->best;
	const bool is_same_block = match.block == best->block;

	if (match.found.rank < best->found.rank || (match.found.rank == best->found.rank && is_same_block && match.depth > best->depth))
		return;
	if (match.found.rank == best->found.rank && (is_same_block ? match.depth == best->depth : !best->is_running))
		match.found.is_ambiguous |= best->found.is_ambiguous ||
		                            (match.found.value != best->found.value && (is_same_block || match.lead != best->lead));
	scan->best = match;
}

static struct match match_make(const struct scan *scan, struct span name, struct span label)
{
	const struct span lead = {label.end - scan->line.begin > LEAD_BYTES_MAX ? label.end - LEAD_BYTES_MAX : scan->line.begin, label.end};
	struct match match = {
		.found = {.rank = label_rank(scan, name, label), .line = lead.begin},
		.block = scan->block, .depth = scan->depth, .is_running = has_any(lead, COUNTERS),
	};

	for (const char *at = lead.begin; at < lead.end; at++) {
		if (is_letter(*at) || at >= label.begin)
			match.lead = match.lead * 131 + (unsigned char)*at;
		/* "[ 10/196]" */
		if (*at == '/' && at > lead.begin && number_is_digit(at[-1]))
			match.is_running |= is_one_of(at[1 + strspn(at + 1, " 0123456789")], "])");
	}
	return match;
}

static void column_offer(struct scan *scan, struct span label, struct printed_column *column, struct match match)
{
	struct printed_number number;

	while (printed_column_next(column, &number)) {
		const struct span row = {column->row, printed_line_end(column->row)};
		struct match cell = match;
		const bool is_summary = has_any(row, SUMMARIES) && !*scan->context;

		if (!context_fits(scan, row))
			continue;
		cell.found.value = number.value;
		cell.found.line = row.begin;
		cell.found.is_ambiguous = number.is_ambiguous;
		/* A summary row counts like an outer key of JSON: it replaces the rows of the classes. */
		cell.depth = !is_summary;
		cell.lead += (uint64_t)(label.end - scan->line.begin);
		match_offer(scan, cell);
	}
}

static void name_take(struct scan *scan, struct span name)
{
	const struct span label = {prefix_skip(scan->line.begin, name.begin), suffix_skip(name.end)};
	struct printed_column column;
	struct printed_number number;
	struct match match;

	if (printed_is_word(*label.end))
		return;
	if (value_read(scan, label, &number)) {
		if (!context_fits(scan, scan->depth > 0 ? label : scan->line))
			return;
		match = match_make(scan, name, label);
		match.found.value = number.value;
		/* timm's "Acc@1: 80.1 (79.3)" is one batch's value, and the average so far. */
		match.found.is_ambiguous = number.is_ambiguous || (match.is_running && strncmp(number.end, " (", 2) == 0 &&
		                                                   number_is_digit(number.end[2 + strspn(number.end + 2, " ")]));
		match.found.rank = scan->has_bar ? LABEL_WEAK : match.found.rank;
		match_offer(scan, match);
	} else if (scan->depth == 0 && printed_column_begin(scan->line.begin, label.begin, label.end, &column)) {
		column_offer(scan, label, &column, match_make(scan, name, label));
	}
}

/* ---- lines ---------------------------------------------------------------------------------------------------- */

static void line_begin(struct scan *scan, const char *line)
{
	const char *first = line + strspn(line, " ");

	scan->line = (struct span){line, printed_line_end(line)};
	scan->has_bar = memchr(line, PRINTED_BAR, (size_t)(scan->line.end - line));
	/* An unindented line is outside of any object, also if a log message has left a brace open. */
	if (!is_one_of(*line, " \t}\"'"))
		scan->depth = 0;
	if (scan->depth == 0 && (*first != '|' || *scan->block != '|')) {
		scan->block = first;
		scan->row_title = (struct span){0};
	}
	if (*first == '|' && first[1 + strspn(first + 1, " ")] != '|')
		scan->row_title = (struct span){first, first + 1 + strcspn(first + 1, "|\n")};
}

static void brace_open(struct scan *scan, const char *at)
{
	const char *key = at;

	while (key > scan->line.begin && !is_one_of(key[-1], "{},"))
		key--;
	if (scan->depth < DEPTH_MAX)
		scan->keys[scan->depth] = (struct span){key, at};
	scan->depth++;
}

static struct labelled text_scan(const char *text, const char *label, const char *context)
{
	struct scan scan = {.context = context, .block = ""};

	line_begin(&scan, text);
	for (const char *at = text, *end; *at && *label; at++) {
		if (*at == '\n')
			line_begin(&scan, at + 1);
		else if ((end = name_match(scan.line.begin, at, label)))
			name_take(&scan, (struct span){at, end});
		else if (*at == '{')
			brace_open(&scan, at);
		else if (*at == '}' && scan.depth > 0)
			scan.depth--;
	}
	return scan.best.found;
}

struct labelled printed_label_find(const char *text, const char *name)
{
	const char *slash = strrchr(name, '/'), *last = slash ? slash + 1 : name;
	char label[SCORE_NAME_BYTES_MAX + 1], context[SCORE_NAME_BYTES_MAX + 1];
	struct labelled found = text_scan(text, name, "");

	if (found.rank == LABEL_NONE && (slash || strchr(last, ','))) {
		snprintf(label, sizeof(label), "%.*s", (int)strcspn(last, ","), last);
		snprintf(context, sizeof(context), "%.*s%s", (int)(last - name), name, last + strcspn(last, ","));
		found = text_scan(text, label, context);
	}
	/* Ultralytics calls the column mAP50-95 of its table "metrics/mAP50-95(B)" elsewhere. */
	if (found.rank == LABEL_NONE && (slash || strpbrk(last, ",("))) {
		snprintf(label, sizeof(label), "%.*s", (int)strcspn(last, ",("), last);
		found = text_scan(text, label, "");
		found.rank = found.rank == LABEL_NONE ? LABEL_NONE : LABEL_WEAK;
	}
	return found;
}

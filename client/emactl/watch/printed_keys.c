/*
 * Looks at what stands around each colon and equals sign. See printed_keys.h.
 */
#include "client/emactl/watch/printed_keys.h"

#include "client/emactl/watch/printed_text.h"
#include "proto/util/name.h"

#include <stdio.h>
#include <string.h>

static void key_add(struct printed_keys *keys, const char *begin, const char *end)
{
	const size_t bytes = (size_t)(end - begin);
	char name[PRINTED_KEY_BYTES_MAX + 1];

	snprintf(name, sizeof(name), "%.*s",
		 (int)(bytes > PRINTED_KEY_BYTES_MAX ? utf8_whole_bytes(begin, PRINTED_KEY_BYTES_MAX) : bytes), begin);
	for (unsigned i = 0; i < keys->count; i++)
		if (strcmp(keys->names[i], name) == 0)
			return;
	if (keys->count < PRINTED_KEY_COUNT_MAX)
		memcpy(keys->names[keys->count++], name, sizeof(name));
	else
		keys->has_more = true;
}

/* Adds the quoted key in front of a colon. False: there is none. */
static bool quoted_add(struct printed_keys *keys, const char *line, const char *colon)
{
	const char *end = colon, *quote;

	while (end > line && end[-1] == ' ')
		end--;
	if (end == line || (end[-1] != '"' && end[-1] != '\''))
		return false;
	quote = memrchr(line, end[-1], (size_t)(end - 1 - line));
	if (quote)
		key_add(keys, quote + 1, end - 1);
	return quote != NULL;
}

/* Adds the word in front of a sign, if a number follows. Whole numbers are left out, because most are counters. */
static void label_add(struct printed_keys *keys, const char *line, const char *sign)
{
	const char *end = sign, *begin;
	struct printed_number number;

	while (end > line && end[-1] == ' ')
		end--;
	for (begin = end; begin > line && (printed_is_word(begin[-1]) || strchr("-/@", begin[-1]));)
		begin--;
	/* The digits of a time, as in "12:00:01.5", are no label. */
	if (begin + strspn(begin, "0123456789") >= end ||
	    !printed_number_read(sign + 1 + strspn(sign + 1, " "), 0, &number) || number.is_integer)
		return;
	key_add(keys, begin, end);
}

void printed_keys_find(const char *text, struct printed_keys *ret_keys)
{
	struct printed_keys quoted = {0}, labels = {0};
	unsigned depth = 0;

	for (const char *begin = text, *end; *begin; begin = end + (*end != '\0')) {
		end = printed_line_end(begin);
		/* An unindented line is outside of any object, also if a log message has left a brace open. */
		if (!strchr(" \t}\"'", *begin))
			depth = 0;
		for (const char *at = begin; at < end && *at != PRINTED_BAR; at++) {
			if (*at == '{')
				depth++;
			else if (*at == '}' && depth > 0)
				depth--;
			else if (*at == '=' || (*at == ':' && !(depth > 0 && quoted_add(&quoted, begin, at))))
				label_add(&labels, begin, at);
		}
	}
	*ret_keys = quoted.count > 0 ? quoted : labels;
}

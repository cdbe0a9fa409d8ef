/*
 * Puts values into a command, quoted for the shell. See placeholders.h.
 *
 * A value is always written between single quotes, where the shell takes everything as it is. Where the command has quotes
 * open, they are closed before it and opened again behind it, so the quotes are followed as the shell would.
 */
#include "client/emactl/watch/placeholders.h"

#include "proto/util/nearest.h"

#include <ctype.h>
#include <limits.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { DEPTH_MAX = 32 };

/* The quotes and brackets that are open at a place of the command: "", "\"", "\"(\"" of "$(...)" inside of quotes. */
struct quoting {
	char open[DEPTH_MAX + 1]; /* '\'', '"', '(' or '`', the innermost last */
	size_t depth;
};

static char innermost(const struct quoting *quoting)
{
	return quoting->depth > 0 ? quoting->open[quoting->depth - 1] : '\0';
}

static void quoting_open(struct quoting *quoting, char mark)
{
	if (quoting->depth < DEPTH_MAX)
		quoting->open[quoting->depth++] = mark;
}

/* Follows the quotes over the text at `at`. Returns how many characters belong together there. */
static size_t quoting_follow(struct quoting *quoting, const char *command, const char *at)
{
	const char open = innermost(quoting);
	const bool begins_word = at == command || strchr(" \t\n;&|(", at[-1]);

	if (open == '\'') {
		quoting->depth -= *at == '\'';
		return 1;
	}
	if (*at == '\\' && at[1])
		return 2;
	if (*at == '#' && open != '"' && begins_word)
		return strcspn(at, "\n");
	if (*at == '$' && at[1] == '(') {
		quoting_open(quoting, '(');
		return 2;
	}
	if ((*at == '"' || *at == '`') && open == *at)
		quoting->depth--;
	else if (*at == ')' && open == '(')
		quoting->depth--;
	else if (*at == '"' || *at == '`' || (open != '"' && (*at == '\'' || *at == '(')))
		quoting_open(quoting, *at);
	return 1;
}

/* The value of "{name}" at text, and how many characters that is; NULL when it is none. */
static const char *value_find(const char *text, const struct placeholder *placeholders, size_t *ret_count)
{
	for (; placeholders->name; placeholders++) {
		const size_t bytes = strlen(placeholders->name);

		if (strncmp(text + 1, placeholders->name, bytes) == 0 && text[1 + bytes] == '}') {
			*ret_count = bytes + 2;
			return placeholders->value;
		}
	}
	return NULL;
}

static void value_write(FILE *stream, const char *value, const struct quoting *quoting)
{
	const char open = innermost(quoting);
	const bool is_open = open == '\'' || open == '"';
	/* Between backticks the shell reads twice, first without regard to quotes. */
	const char *escaped = memchr(quoting->open, '`', quoting->depth) ? "\\`" : "";

	if (is_open)
		fputc(open, stream);
	fputc('\'', stream);
	for (; *value; value++) {
		if (strchr(escaped, *value))
			fputc('\\', stream);
		if (*value == '\'')
			fputs("'\\''", stream);
		else
			fputc(*value, stream);
	}
	fputc('\'', stream);
	if (is_open)
		fputc(open, stream);
}

char *placeholders_fill(const char *command, const struct placeholder *placeholders)
{
	struct quoting quoting = {.depth = 0};
	char *text = NULL;
	size_t bytes, count;
	FILE *stream = open_memstream(&text, &bytes);

	if (!stream)
		return NULL;
	for (const char *at = command; *at; at += count) {
		const char *value = NULL;

		if (*at == '{' && (at == command || at[-1] != '$'))
			value = value_find(at, placeholders, &count);
		if (value) {
			value_write(stream, value, &quoting);
			continue;
		}
		count = quoting_follow(&quoting, command, at);
		fwrite(at, 1, count, stream);
	}
	if (fclose(stream) == 0)
		return text;
	free(text);
	return NULL;
}

/* Whether a word is almost a name: one letter is wrong, or two of a longer name, or there is more before or behind it. */
static bool is_near(const char *word, const char *name)
{
	const size_t bytes = strlen(name), all = strlen(word);
	const unsigned wrong_max = bytes >= 5 && *word == *name ? 2 : 1;

	return edit_distance(word, name) <= wrong_max || strncmp(word, name, bytes) == 0 ||
	       (all > bytes && strcmp(word + all - bytes, name) == 0);
}

/* Whether a word has exactly the letters of a name, as "modle", and begins like it. No word of another meaning does. */
static bool is_same_letters(const char *word, const char *name)
{
	int counts[UCHAR_MAX + 1] = {0};

	if (*word != *name || strlen(word) != strlen(name))
		return false;
	for (size_t i = 0; word[i]; i++) {
		counts[(unsigned char)word[i]]++;
		counts[(unsigned char)name[i]]--;
	}
	for (size_t i = 0; i <= UCHAR_MAX; i++) {
		if (counts[i] != 0)
			return false;
	}
	return true;
}

/* How many characters of the text at `at`, a '{', were probably meant as a placeholder; 0: it is ordinary. */
static size_t missed_bytes(const char *at, const struct placeholder *placeholders, bool is_quoted)
{
	const char *begin = at + 1 + (is_quoted ? 0 : strspn(at + 1, " "));
	const size_t bytes = strspn(begin, "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789_-");
	const char *end = begin + bytes + (is_quoted ? 0 : strspn(begin + bytes, " "));
	char word[32] = "";

	if (*end != '}' || bytes == 0 || bytes >= sizeof(word))
		return 0;
	for (size_t i = 0; i < bytes; i++)
		word[i] = (char)tolower((unsigned char)begin[i]);
	for (; placeholders->name; placeholders++) {
		if (is_quoted ? is_same_letters(word, placeholders->name) : is_near(word, placeholders->name))
			return (size_t)(end + 1 - at);
	}
	return 0;
}

const char *placeholders_missed(const char *command, const struct placeholder *placeholders, size_t *ret_bytes)
{
	struct quoting quoting = {.depth = 0};
	size_t count;

	for (const char *at = command; *at; at += count) {
		const char open = innermost(&quoting);
		/* "${step}" is the shell's, "%{size}" curl's, "#{session}" tmux's. */
		const bool is_others = at > command && strchr("$%#", at[-1]);

		if (*at == '{' && !is_others && !value_find(at, placeholders, &count)) {
			/* Quotes may hold a program with {words} of its own: f"{mode}" of Python, '{steps}' of jq. */
			const size_t bytes = missed_bytes(at, placeholders, open == '\'' || open == '"');

			if (bytes > 0) {
				*ret_bytes = bytes;
				return at;
			}
		}
		count = quoting_follow(&quoting, command, at);
	}
	return NULL;
}

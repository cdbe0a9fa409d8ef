/*
 * Cleans a command's output, and reads numbers in it. See printed_text.h.
 */
#include "client/emactl/watch/printed_text.h"

#include "proto/util/number.h"

#include <ctype.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <strings.h>

static const char DIGITS[] = "0123456789";

bool printed_is_word(char c)
{
	return isalnum((unsigned char)c) || c == '_' || (unsigned char)c >= 0x80;
}

const char *printed_line_end(const char *at)
{
	return strchrnul(at, '\n');
}

/* ---- cleaning ------------------------------------------------------------------------------------------------- */

/* The length of the escape sequence at `at`: a colour, a cursor movement, or a title or link that ends with BEL or ESC \. */
static size_t escape_bytes(const char *at)
{
	size_t bytes = 2;

	if (at[1] == '[') {
		while (at[bytes] >= ' ' && at[bytes] < '@')
			bytes++;
		return bytes + (at[bytes] >= '@');
	}
	if (at[1] == ']') {
		bytes += strcspn(at + bytes, "\a\x1b\n");
		return bytes + (at[bytes] == '\a');
	}
	return at[1] == '(' && at[2] ? 3 : at[1] ? 2 : 1;
}

/* Replaces the character at `at` by its ASCII equivalent, if it has one. Returns how many bytes it has read. */
static size_t character_simplify(const char *at, char *ret_character)
{
	static const struct {
		const char *text;
		char plain;
	} PLAIN[] = {
		{"\r\n", '\n'}, {"\r", '\r'}, {"\b", '\r'}, {"\t", '\t'},    {"\n", '\n'},    {"│", '|'},
		{"┃", '|'},     {"║", '|'},   {"−", '-'},   {"：", ':'},     {"，", ','},     {"→", ':'},
		{"↑", ' '},     {"↓", ' '},   {"±", '~'},   {"\u00a0", ' '}, {"\u202f", ' '}, {"\ufeff", ' '},
	};

	for (size_t i = 0; i < sizeof(PLAIN) / sizeof(PLAIN[0]) && (*at < ' ' || *at >= 0x7f); i++) {
		if (*at == *PLAIN[i].text && strncmp(at, PLAIN[i].text, strlen(PLAIN[i].text)) == 0) {
			*ret_character = PLAIN[i].plain;
			return strlen(PLAIN[i].text);
		}
	}
	*ret_character = (unsigned char)*at < ' ' || *at == 0x7f ? ' ' : *at;
	return 1;
}

/* Marks the progress bar of tqdm, rich or Ultralytics in a line that ends with a NUL, from its percentage or count on.
 */
static void bar_mark(char *line)
{
	static const char *const SIGNS[] = {"%|", "it [", "━━", "██"};
	char *at = NULL, *word;

	for (size_t i = 0; i < sizeof(SIGNS) / sizeof(SIGNS[0]) && !at; i++)
		at = strstr(line, SIGNS[i]);
	/* Keras prints its results behind a bar. */
	if (!at || !strchr(at, '/') || strstr(at, "/step"))
		return;
	for (word = at - (at - line > 1 && at[-1] == ' ' && at[-2] == '%'); word > line && word[-1] != ' ';)
		word--;
	if (number_is_digit(*word) || (unsigned char)*at >= 0x80)
		*(number_is_digit(*word) ? word : at) = PRINTED_BAR;
}

/*
 * Whether the next line is the same display again: it overwrites this one, and has the same words up to its first
 * number.
 */
static bool is_redrawn(const char *line, const char *end)
{
	const char *next = end + strspn(end, "\r");
	size_t bytes = strcspn(line, "0123456789\r\n");

	while (bytes > 0 && !isalpha((unsigned char)line[bytes - 1]))
		bytes--;
	return *end == '\r' && strncmp(line, next, bytes) == 0 &&
	       number_is_digit(next[strcspn(next, "0123456789\r\n")]);
}

void printed_text_clean(char *text, size_t bytes)
{
	char *to = text;

	/* A NUL would hide all that follows it. */
	for (size_t i = 0; i < bytes; i++)
		if (text[i])
			*to++ = text[i];
	*to = '\0';
	to = text;
	for (const char *at = text; *at;)
		at += *at == '\x1b' ? escape_bytes(at) : character_simplify(at, to++);
	*to = '\0';
	to = text;
	for (char *line = text, *end; *line; line = end + 1) {
		bool is_last;

		end = line + strcspn(line, "\r\n");
		if ((end == line && *end == '\r') || is_redrawn(line, end))
			continue;
		is_last = *end == '\0';
		*end = '\0';
		bar_mark(line);
		to = (char *)memmove(to, line, (size_t)(end - line)) + (end - line);
		if (is_last)
			break;
		*to++ = '\n';
	}
	*to = '\0';
}

/* ---- numbers -------------------------------------------------------------------------------------------------- */

static bool word_read(const char *at, struct printed_number *number)
{
	static const char *const WORDS[] = {"nan", "inf", "infinity"};
	const char *word = at + (*at == '-' || *at == '+');

	for (size_t i = 0; i < sizeof(WORDS) / sizeof(WORDS[0]); i++) {
		if (strncasecmp(word, WORDS[i], strlen(WORDS[i])) == 0 && !printed_is_word(word[strlen(WORDS[i])])) {
			number->value = i == 0 ? (double)NAN : *at == '-' ? -(double)INFINITY : (double)INFINITY;
			number->end = word + strlen(WORDS[i]);
			return true;
		}
	}
	return false;
}

/* Which character of "1,234.5", "1.234,5" or "91,34" is the decimal point; 0: none is. */
static char point_find(const char *digits, size_t bytes, bool *ret_is_ambiguous)
{
	const char *comma = memrchr(digits, ',', bytes), *dot = memrchr(digits, '.', bytes);

	if (!comma)
		return '.';
	if (dot)
		return dot > comma ? '.' : ',';
	if (comma != memchr(digits, ',', bytes))
		return 0;
	*ret_is_ambiguous = digits + bytes - comma == 4 && comma - digits <= 3 && *digits != '0';
	return ',';
}

/* The length of the digits at `at` with their point, and with commas that are a decimal point or group thousands. */
static size_t mantissa_bytes(const char *at, bool has_commas)
{
	size_t bytes = strspn(at, DIGITS);
	const bool may_group = has_commas && bytes >= 1 && bytes <= 3 && *at != '0';
	const char group = at[bytes];
	size_t grouped = bytes;

	while (may_group && (group == ',' || group == '.') && at[grouped] == group && strspn(at + grouped + 1, DIGITS) == 3)
		grouped += 4;
	/* "1.234,0.5" is a list. */
	if (group == '.' && at[grouped] == ',' && number_is_digit(at[grouped + 1]) && grouped > bytes &&
	    at[grouped + 1 + strspn(at + grouped + 1, DIGITS)] != '.')
		return grouped + 1 + strspn(at + grouped + 1, DIGITS);
	if (group == ',')
		bytes = grouped;
	if (at[bytes] == '.' || (has_commas && bytes == strspn(at, DIGITS) && bytes > 0 && at[bytes] == ',' &&
	                         number_is_digit(at[bytes + 1]) && at[bytes + 1 + strspn(at + bytes + 1, DIGITS)] != '.'))
		bytes += 1 + strspn(at + bytes + 1, DIGITS);
	return bytes;
}

static bool decimal_read(const char *at, bool has_commas, struct printed_number *number)
{
	const char *digits = at + (*at == '-' || *at == '+'), *end;
	char text[NUMBER_TEXT_BYTES_MAX], point;
	size_t count = 0;

	if (!number_is_digit(digits[*digits == '.']))
		return false;
	end = digits + mantissa_bytes(digits, has_commas);
	point = point_find(digits, (size_t)(end - digits), &number->is_ambiguous);
	if ((*end == 'e' || *end == 'E') && number_is_digit(end[1 + (end[1] == '-' || end[1] == '+')]))
		end += 2 + strspn(end + 2, DIGITS);
	if (end - at >= NUMBER_TEXT_BYTES_MAX)
		return false;
	for (; at < end; at++)
		if (*at == point || !strchr(".,", *at))
			text[count++] = *at == point ? '.' : *at;
	text[count] = '\0';
	number->value = strtod(text, NULL);
	number->is_integer = !strpbrk(text, ".eE");
	number->end = end;
	return true;
}

/* Skips "tensor(", "np.float64(", "[", quotes, and Markdown's stars. */
static const char *wrappers_skip(const char *at, bool *ret_is_list)
{
	for (int depth = 0; depth < 4; depth++) {
		const char *name = at += strspn(at, "\"'*`");

		while (isalpha((unsigned char)*at) && (isalnum((unsigned char)*name) || *name == '.'))
			name++;
		if (*at != '[' && (name == at || *name != '('))
			break;
		*ret_is_list |= *at == '[';
		at = name + 1 + strspn(name + 1, " ");
	}
	return at;
}

bool printed_number_read(const char *at, char delimiter, struct printed_number *ret_number)
{
	struct printed_number number = {0}, other = {0};
	bool is_list = false;
	const char *begin = wrappers_skip(at, &is_list);
	const bool is_quoted = begin > at && begin[-1] == '"';

	number.is_wrapped = begin > at;
	if (!word_read(begin, &number) && !decimal_read(begin, is_quoted || (delimiter != ',' && !is_list), &number))
		return false;
	if (*number.end == '/' && decimal_read(number.end + 1, true, &other)) {
		if (number.is_integer && other.is_integer && number.value <= other.value && other.value > 0)
			number = (struct printed_number){.value = number.value / other.value, .end = other.end};
		else
			number.is_ambiguous = true;
	}
	number.is_ambiguous |= is_list && number.end[strspn(number.end, " ")] != ']';
	*ret_number = number;
	return true;
}

/* Whether `at` continues a word, as the digits of "top1", "top-1", "Acc@1" and "'cuda:0'" do. */
static bool is_within_word(const char *line, const char *at)
{
	if (at > line && (isalnum((unsigned char)at[-1]) || at[-1] == '_' || at[-1] == '.'))
		return true;
	return at - line >= 2 && isalpha((unsigned char)at[-2]) &&
	       (strchr("-@", at[-1]) || (at[-1] == ':' && at[strspn(at, DIGITS)] == '\''));
}

const char *printed_number_next(const char *line, const char *from, struct printed_number *ret_number)
{
	for (const char *at = from; *at && *at != '\n'; at++)
		if (strchr("0123456789+-.nNiI", *at) && !is_within_word(line, at) &&
		    printed_number_read(at, 0, ret_number))
			return at;
	return NULL;
}

/*
 * Reading JSON in place (see json_read.h). source: RFC 8259
 *
 * The bytes are hostile. Every step looks at `end` before it looks at a byte, and nothing is converted before its whole
 * extent is known: a string is measured first, then decoded; decoding never makes it longer.
 */
#include "proto/format/json_read.h"

#include "proto/util/name.h"

#include <errno.h>
#include <inttypes.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>

/* Where a text keeps NUL: a form of it that is too long to be UTF-8. */
#define NUL_TEXT "\xc0\x80"

enum {
	/* source: serde_json reads 127 arrays and objects in each other; two hold a tensor of a safetensors file. */
	DEPTH_MAX = 125,
};

size_t json_read_offset(const struct json_read *reader)
{
	return (size_t)(reader->at - reader->begin);
}

static void white_space_skip(struct json_read *reader)
{
	static const char spaces[] = "                ";
	const size_t count = sizeof spaces - 1;

	/* A checkpoint's header keeps room for metadata, which is filled with them. */
	while ((size_t)(reader->end - reader->at) >= count && memcmp(reader->at, spaces, count) == 0)
		reader->at += count;
	while (reader->at < reader->end &&
	       (*reader->at == ' ' || *reader->at == '\n' || *reader->at == '\r' || *reader->at == '\t'))
		reader->at++;
}

bool json_read_take(struct json_read *reader, char c)
{
	white_space_skip(reader);
	if (reader->at == reader->end || *reader->at != c)
		return false;
	reader->at++;
	return true;
}

bool json_read_is_over(struct json_read *reader)
{
	white_space_skip(reader);
	return reader->at == reader->end;
}

/* What stands at the reader's place, for a sentence. */
static int expected(const struct json_read *reader, const char *what, struct reason *reason)
{
	if (reader->at == reader->end)
		return reason_set(reason, STATUS_ECORRUPT,
				  "the file is damaged (%s expected at byte %zu of the header, but the header ends "
				  "there): download or save it again",
				  what, json_read_offset(reader));
	if ((unsigned char)*reader->at < ' ' || (unsigned char)*reader->at >= 0x7f)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is damaged (%s expected at byte %zu of the header, found 0x%02x): "
		                  "download or save it again",
		                  what, json_read_offset(reader), (unsigned char)*reader->at);
	return reason_set(reason, STATUS_ECORRUPT,
	                  "the file is damaged (%s expected at byte %zu of the header, found '%c'): download or "
	                  "save it again",
	                  what, json_read_offset(reader), *reader->at);
}

int json_read_expect(struct json_read *reader, char c, struct reason *reason)
{
	const char what[] = {'\'', c, '\'', '\0'};

	return json_read_take(reader, c) ? 0 : expected(reader, what, reason);
}

int json_read_number(struct json_read *reader, uint64_t *ret_number, struct reason *reason)
{
	uint64_t number = 0;
	const char *start;

	white_space_skip(reader);
	start = reader->at;
	for (; reader->at < reader->end && *reader->at >= '0' && *reader->at <= '9'; reader->at++) {
		uint64_t digit = (uint64_t)(*reader->at - '0');

		if (__builtin_mul_overflow(number, 10, &number) || __builtin_add_overflow(number, digit, &number))
			return reason_set(reason, STATUS_ECORRUPT,
			                  "the file is damaged (the number at byte %zu of the header is larger than "
			                  "%" PRIu64 "): download or save it again",
			                  (size_t)(start - reader->begin), UINT64_MAX);
	}
	if (reader->at == start)
		return expected(reader, "a whole number", reason);
	if (*start == '0' && reader->at - start > 1)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is damaged (the number at byte %zu of the header begins with a zero): "
		                  "download or save it again",
		                  (size_t)(start - reader->begin));
	if (reader->at < reader->end && (*reader->at == '.' || *reader->at == 'e' || *reader->at == 'E'))
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is damaged (the number at byte %zu of the header is not a whole "
		                  "number): download or save it again",
		                  (size_t)(start - reader->begin));
	*ret_number = number;
	return 0;
}

/* Where a string ends: steps over its quotes and finds the raw bytes between them. */
static int string_measure(struct json_read *reader, const char **ret_raw, size_t *ret_raw_bytes,
                          struct reason *reason)
{
	const char *raw, *at;

	if (!json_read_take(reader, '"'))
		return expected(reader, "a string", reason);
	raw = reader->at;
	for (at = raw; at < reader->end && *at != '"'; at++) {
		if (*at == '\\' && ++at == reader->end)
			break;
	}
	if (at == reader->end)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is damaged (the string at byte %zu of the header does not end): "
		                  "download or save it again",
		                  json_read_offset(reader));
	reader->at = at + 1;
	*ret_raw = raw;
	*ret_raw_bytes = (size_t)(at - raw);
	return 0;
}

/* The four hexadecimal digits of an escape; -1 where they are not. */
static int32_t hex_decode(const char *digits, size_t left)
{
	int32_t unit = 0;

	if (left < 4)
		return -1;
	for (int i = 0; i < 4; i++) {
		char c = digits[i];

		if (c >= '0' && c <= '9')
			unit = unit * 16 + (c - '0');
		else if (c >= 'a' && c <= 'f')
			unit = unit * 16 + (c - 'a' + 10);
		else if (c >= 'A' && c <= 'F')
			unit = unit * 16 + (c - 'A' + 10);
		else
			return -1;
	}
	return unit;
}

static size_t utf8_encode(uint32_t code, char *text)
{
	if (code < 0x80) {
		text[0] = (char)code;
		return 1;
	}
	if (code < 0x800) {
		text[0] = (char)(0xc0 | code >> 6);
		text[1] = (char)(0x80 | (code & 0x3f));
		return 2;
	}
	if (code < 0x10000) {
		text[0] = (char)(0xe0 | code >> 12);
		text[1] = (char)(0x80 | (code >> 6 & 0x3f));
		text[2] = (char)(0x80 | (code & 0x3f));
		return 3;
	}
	text[0] = (char)(0xf0 | code >> 18);
	text[1] = (char)(0x80 | (code >> 12 & 0x3f));
	text[2] = (char)(0x80 | (code >> 6 & 0x3f));
	text[3] = (char)(0x80 | (code & 0x3f));
	return 4;
}

/*
 * Decodes \uXXXX, or a pair of them for a character beyond U+FFFF; raw is behind the 'u'. Returns how many raw bytes
 * it took; 0 for digits that are none, and halves of pairs.
 */
static size_t unicode_decode(const char *raw, size_t left, uint32_t *ret_code)
{
	int32_t high = hex_decode(raw, left), low;

	if (high < 0 || (high >= 0xdc00 && high <= 0xdfff))
		return 0;
	*ret_code = (uint32_t)high;
	if (high < 0xd800 || high > 0xdbff)
		return 4;
	if (left < 10 || raw[4] != '\\' || raw[5] != 'u')
		return 0;
	low = hex_decode(raw + 6, left - 6);
	if (low < 0xdc00 || low > 0xdfff)
		return 0;
	*ret_code = 0x10000 + (((uint32_t)high - 0xd800) << 10) + ((uint32_t)low - 0xdc00);
	return 10;
}

/*
 * Decodes the escape at raw into a character of ret_bytes bytes. Returns how many raw bytes it took; 0 for control characters,
 * escapes that JSON does not have, and NUL unless it is taken.
 */
static size_t escape_decode(const char *raw, size_t left, bool takes_nul, char character[4], size_t *ret_bytes)
{
	static const char escapes[] = "\"\"\\\\//b\bf\fn\nr\rt\t";
	const char *escape = escapes;
	uint32_t code;
	size_t taken;

	if (raw[0] != '\\')
		return 0;
	if (raw[1] == 'u') {
		taken = unicode_decode(raw + 2, left - 2, &code);
		if (taken == 0 || (code == 0 && !takes_nul))
			return 0;
		if (code == 0)
			memcpy(character, NUL_TEXT, *ret_bytes = strlen(NUL_TEXT));
		else
			*ret_bytes = utf8_encode(code, character);
		return 2 + taken;
	}
	while (*escape && *escape != raw[1])
		escape += 2;
	character[0] = escape[*escape ? 1 : 0];
	*ret_bytes = 1;
	return *escape ? 2 : 0;
}

/*
 * Decodes raw bytes into text, which has room for as many and a NUL; NULL: they are only checked. Returns false for what
 * escape_decode refuses, and for what is not UTF-8.
 */
static bool string_decode(const char *raw, size_t raw_bytes, bool takes_nul, char *text)
{
	size_t used = 0;

	for (size_t i = 0; i < raw_bytes;) {
		const char *from = raw + i;
		size_t taken = 0, count;
		char character[4];

		while (i + taken < raw_bytes && (unsigned char)from[taken] >= ' ' && from[taken] != '\\')
			taken++;
		count = taken;
		if (taken == 0) {
			taken = escape_decode(from, raw_bytes - i, takes_nul, character, &count);
			if (taken == 0)
				return false;
			from = character;
		}
		if (text)
			memcpy(text + used, from, count);
		used += count;
		i += taken;
	}
	if (text)
		text[used] = '\0';
	/* What escapes stand for is UTF-8 by itself. */
	return utf8_check(raw, raw_bytes);
}

static int string_corrupt(const struct json_read *reader, const char *raw, struct reason *reason)
{
	return reason_set(
		reason, STATUS_ECORRUPT,
		"the file is damaged (the string at byte %zu of the header has a control character, a wrong escape, "
		"or is not UTF-8): download or save it again",
		(size_t)(raw - reader->begin));
}

static int string_too_long(const struct json_read *reader, const char *raw, size_t raw_bytes, size_t bytes_max,
                           struct reason *reason)
{
	return reason_set(reason, STATUS_ECORRUPT,
	                  "the file is damaged, or has a name or text too long for emad (the string at byte %zu of "
	                  "the header has %zu bytes, at most %zu are allowed): download it again, or shorten that "
	                  "text",
	                  (size_t)(raw - reader->begin), raw_bytes, bytes_max);
}

int json_read_string(struct json_read *reader, char *text, size_t capacity, struct reason *reason)
{
	size_t raw_bytes;
	const char *raw;
	int code = string_measure(reader, &raw, &raw_bytes, reason);

	if (code)
		return code;
	if (raw_bytes >= capacity)
		return string_too_long(reader, raw, raw_bytes, capacity - 1, reason);
	return string_decode(raw, raw_bytes, false, text) ? 0 : string_corrupt(reader, raw, reason);
}

static int string_copy(struct json_read *reader, size_t bytes_max, bool takes_nul, char **ret_text, struct reason *reason)
{
	size_t raw_bytes;
	const char *raw;
	char *text;
	int code = string_measure(reader, &raw, &raw_bytes, reason);

	if (code)
		return code;
	if (raw_bytes > bytes_max)
		return string_too_long(reader, raw, raw_bytes, bytes_max, reason);
	text = malloc(raw_bytes + 1);
	if (!text)
		return -ENOMEM;
	if (!string_decode(raw, raw_bytes, takes_nul, text)) {
		free(text);
		return string_corrupt(reader, raw, reason);
	}
	*ret_text = text;
	return 0;
}

int json_read_string_copy(struct json_read *reader, size_t bytes_max, char **ret_text, struct reason *reason)
{
	return string_copy(reader, bytes_max, false, ret_text, reason);
}

int json_read_text_copy(struct json_read *reader, size_t bytes_max, char **ret_text, struct reason *reason)
{
	return string_copy(reader, bytes_max, true, ret_text, reason);
}

int json_read_word(struct json_read *reader, char *word, size_t capacity, struct reason *reason)
{
	size_t raw_bytes;
	const char *raw;
	int code = string_measure(reader, &raw, &raw_bytes, reason);

	if (code)
		return code;
	word[0] = '\0';
	return string_decode(raw, raw_bytes, true, raw_bytes < capacity ? word : NULL) ? 0 : string_corrupt(reader, raw, reason);
}

/* Digits, of which there must be one. */
static bool digits_skip(struct json_read *reader)
{
	const char *start = reader->at;

	while (reader->at < reader->end && *reader->at >= '0' && *reader->at <= '9')
		reader->at++;
	return reader->at > start;
}

/* A number of any kind; what is too large for a double is refused, as other readers do. */
static bool number_skip(struct json_read *reader)
{
	const char *start = reader->at;
	bool is_right;

	if (reader->at < reader->end && *reader->at == '-')
		reader->at++;
	is_right = (reader->at < reader->end && *reader->at == '0' && reader->at++) || digits_skip(reader);
	if (is_right && reader->at < reader->end && *reader->at == '.') {
		reader->at++;
		is_right = digits_skip(reader);
	}
	if (is_right && reader->at < reader->end && (*reader->at == 'e' || *reader->at == 'E')) {
		reader->at++;
		if (reader->at < reader->end && (*reader->at == '+' || *reader->at == '-'))
			reader->at++;
		is_right = digits_skip(reader);
	}
	/* strtod reads as far as it can: something else must follow. */
	return is_right && reader->at < reader->end && memchr(" \n\r\t,]}", *reader->at, 7) && !isinf(strtod(start, NULL));
}

/* A value that holds no others. */
static int plain_value_skip(struct json_read *reader, struct reason *reason)
{
	static const char *const constants[] = {"true", "false", "null"};
	struct json_read start;
	char none[1];

	white_space_skip(reader);
	start = *reader;
	if (reader->at < reader->end && *reader->at == '"')
		return json_read_word(reader, none, sizeof(none), reason);
	for (size_t i = 0; i < sizeof(constants) / sizeof(*constants); i++) {
		const size_t count = strlen(constants[i]);

		if ((size_t)(reader->end - reader->at) >= count && memcmp(reader->at, constants[i], count) == 0) {
			reader->at += count;
			return 0;
		}
	}
	return number_skip(reader) ? 0 : expected(&start, "a value", reason);
}

/* The name of an object's member, and the colon. */
static int member_name_skip(struct json_read *reader, struct reason *reason)
{
	char none[1];
	int code = json_read_word(reader, none, sizeof(none), reason);

	return code ? code : json_read_expect(reader, ':', reason);
}

int json_read_skip(struct json_read *reader, struct reason *reason)
{
	char ends[DEPTH_MAX]; /* of the arrays and objects that the reader is in */
	size_t depth = 0;
	int code = 0;

	for (;;) {
		const char end = json_read_take(reader, '[') ? ']' : json_read_take(reader, '{') ? '}' : '\0';

		if (end && depth == DEPTH_MAX)
			return reason_set(reason, STATUS_ECORRUPT,
			                  "the file is damaged (the JSON is nested more than %d levels deep at byte "
			                  "%zu of the header): download or save it again",
			                  DEPTH_MAX, json_read_offset(reader));
		if (end)
			ends[depth++] = end;
		else
			code = plain_value_skip(reader, reason);
		if (code == 0 && !(end && !json_read_take(reader, end))) {
			/* A value has ended, and perhaps what it is in. */
			depth -= end != '\0';
			while (depth > 0 && json_read_take(reader, ends[depth - 1]))
				depth--;
			if (depth == 0)
				return 0;
			code = json_read_expect(reader, ',', reason);
		}
		if (code == 0 && ends[depth - 1] == '}')
			code = member_name_skip(reader, reason);
		if (code)
			return code;
	}
}

/*
 * Finds the bounds of JSON values with the pull parser that also reads safetensors headers. See json_slice.h.
 */
#include "client/files/json_slice.h"

#include "proto/format/json_read.h"
#include "proto/util/number.h"

#include <math.h>
#include <string.h>

static const struct json_slice ABSENT = {.text = ""};

static struct json_read reader_of(struct json_slice slice)
{
	const char *text = slice.text ? slice.text : "";

	return (struct json_read){.begin = text, .at = text, .end = text + slice.bytes};
}

static struct json_slice rest_of(const struct json_read *reader)
{
	return (struct json_slice){reader->at, (size_t)(reader->end - reader->at)};
}

static bool value_take(struct json_read *reader, struct json_slice *ret_value)
{
	const char *begin;

	if (json_read_is_over(reader))
		return false;
	begin = reader->at;
	if (json_read_skip(reader, NULL) != 0)
		return false;
	*ret_value = (struct json_slice){begin, (size_t)(reader->at - begin)};
	return true;
}

struct json_slice json_slice_of(const char *text)
{
	return text ? (struct json_slice){text, strlen(text)} : ABSENT;
}

bool json_slice_next(struct json_slice *rest, struct json_slice *ret_item)
{
	struct json_read reader = reader_of(*rest);

	if (!json_read_take(&reader, '[') && !json_read_take(&reader, ','))
		return false;
	if (!value_take(&reader, ret_item))
		return false;
	*rest = rest_of(&reader);
	return true;
}

bool json_slice_next_member(struct json_slice *rest, struct json_slice *ret_key, struct json_slice *ret_value)
{
	struct json_read reader = reader_of(*rest);

	if (!json_read_take(&reader, '{') && !json_read_take(&reader, ','))
		return false;
	if (!value_take(&reader, ret_key) || ret_key->text[0] != '"')
		return false;
	if (!json_read_take(&reader, ':') || !value_take(&reader, ret_value))
		return false;
	*rest = rest_of(&reader);
	return true;
}

struct json_slice json_slice_member(struct json_slice object, const char *key)
{
	const struct json_slice wanted = json_slice_of(key);
	struct json_slice name, value;

	while (json_slice_next_member(&object, &name, &value))
		if (json_slice_equal((struct json_slice){name.text + 1, name.bytes - 2}, wanted))
			return value;
	return ABSENT;
}

struct json_slice json_slice_item(struct json_slice array, size_t index)
{
	struct json_slice item;

	while (json_slice_next(&array, &item))
		if (index-- == 0)
			return item;
	return ABSENT;
}

bool json_slice_equal(struct json_slice one, struct json_slice other)
{
	return one.bytes == other.bytes && (one.bytes == 0 || memcmp(one.text, other.text, one.bytes) == 0);
}

bool json_slice_is(struct json_slice value, const char *text)
{
	return json_slice_equal(value, json_slice_of(text));
}

uint64_t json_slice_number(struct json_slice value, uint64_t fallback)
{
	struct json_read reader = reader_of(value);
	uint64_t number;

	return json_read_number(&reader, &number, NULL) == 0 ? number : fallback;
}

double json_slice_real(struct json_slice value)
{
	char text[NUMBER_TEXT_BYTES_MAX];
	double number;

	if (value.bytes == 0 || value.bytes >= sizeof(text))
		return (double)NAN;
	memcpy(text, value.text, value.bytes);
	text[value.bytes] = '\0';
	return number_parse(text, &number) ? number : (double)NAN;
}

bool json_slice_string(struct json_slice value, char *text, size_t capacity)
{
	struct json_read reader = reader_of(value);

	return json_read_string(&reader, text, capacity, NULL) == 0;
}

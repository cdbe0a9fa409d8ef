/*
 * See stored_names.h.
 */
#include "client/emactl/files/stored_names.h"

#include "client/files/input_file.h"

#include <stdlib.h>
#include <string.h>

enum { BEGINNING_BYTES = 1 << 20, HEADER_AT = 8 };

/* source: Lib/pickletools.py of Python */
enum { PICKLE_PROTO = 0x80, PICKLE_BINUNICODE = 'X', PICKLE_SHORT_BINUNICODE = 0x8c };

/* Finds a short string of a pickle that begins at `at`. Returns its bytes, or 0. */
static size_t pickled_find(const uint8_t *at, const uint8_t *end, const uint8_t **ret_text)
{
	const size_t left = (size_t)(end - at);
	const bool is_wide = left > 5 && at[0] == PICKLE_BINUNICODE && !(at[2] | at[3] | at[4]);
	const size_t skipped = is_wide ? 5 : 2;

	if (!is_wide && !(left > 2 && at[0] == PICKLE_SHORT_BINUNICODE))
		return 0;
	*ret_text = at + skipped;
	return at[1] <= left - skipped ? at[1] : 0;
}

/* The same for the name of an object in JSON, as each tensor of a safetensors file is. */
static size_t key_find(const uint8_t *at, const uint8_t *end, const uint8_t **ret_text)
{
	const uint8_t *close = at[0] == '"' ? memchr(at + 1, '"', (size_t)(end - at - 1)) : NULL;

	if (!close || end - close < 4 || close[1] != ':' || (close[2] != '{' && close[3] != '{'))
		return 0;
	*ret_text = at + 1;
	return close - at - 1 <= UINT8_MAX ? (size_t)(close - at - 1) : 0;
}

/* Reads the beginning of a file. Returns its bytes, or 0. */
static size_t beginning_read(const char *path, uint8_t *bytes)
{
	struct input_file file;
	size_t count;

	if (input_file_open(path, true, &file, NULL))
		return 0;
	count = file.file_bytes < BEGINNING_BYTES ? file.file_bytes : BEGINNING_BYTES;
	count = input_file_read(&file, 0, bytes, count, NULL) ? 0 : count;
	input_file_close(&file);
	return count;
}

json_t *stored_names_scan(const char *path)
{
	uint8_t *bytes = malloc(BEGINNING_BYTES);
	const size_t count = bytes ? beginning_read(path, bytes) : 0;
	const bool is_safetensors = count > HEADER_AT && bytes[HEADER_AT - 1] == 0 && bytes[HEADER_AT] == '{';
	const bool is_pickle = count > HEADER_AT && (bytes[0] == PICKLE_PROTO || memcmp(bytes, "PK\3\4", 4) == 0);
	json_t *names = bytes ? json_object() : NULL;

	for (size_t at = 0; at < count && (is_safetensors || is_pickle); at++) {
		const uint8_t *text = NULL;
		const size_t text_bytes = (is_safetensors ? key_find : pickled_find)(bytes + at, bytes + count, &text);
		char name[UINT8_MAX + 1];

		if (text_bytes == 0)
			continue;
		*(char *)mempcpy(name, text, text_bytes) = '\0';
		json_object_set_new_nocheck(names, name, json_null());
	}
	free(bytes);
	return names;
}

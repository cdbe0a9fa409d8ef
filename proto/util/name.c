/*
 * Names: what a model, a profile and a tensor may be called, and canonical tensor names.
 *
 * A model's name becomes a path below the state directory, a word of commands and a label, so its alphabet is the one in
 * which nothing can surprise: no separators but '/', no "..", nothing that a shell, a pattern or a terminal would take for
 * something else, nothing that cannot be seen. Tensor names come from other people's code and stay free, except for what
 * would garble a log line or a JSON header.
 */
#include "proto/util/name.h"

#include "proto/wire/limits.h"

#include <assert.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

/* A name as it stands in a sentence: escaped, and cut where it would fill the sentence. */
struct name_shown {
	char text[200];
};

size_t seen_character_bytes(const char *text, size_t left)
{
	const unsigned char *at = (const unsigned char *)text;
	const size_t bytes = shown_character_bytes(text, left);

	if (bytes < 2 || (at[0] == 0xc2 && (at[1] == 0xa0 || at[1] == 0xad)) ||
	    (at[0] == 0xe2 && at[1] == 0x80 && (at[2] == 0x8b || at[2] == 0x8e || at[2] == 0x8f || at[2] == 0xa8 || at[2] == 0xa9)) ||
	    (at[0] == 0xe2 && at[1] == 0x81 && at[2] >= 0xa0 && at[2] <= 0xaf) || (at[0] == 0xef && at[1] == 0xbb && at[2] == 0xbf))
		return 0;
	return bytes;
}

static struct name_shown name_show(const char *name, size_t bytes)
{
	struct name_shown shown;
	size_t used = 0, letter;

	for (size_t i = 0; i < bytes; i++) {
		unsigned char c = (unsigned char)name[i];

		if (used + sizeof("\\xff...") > sizeof(shown.text)) {
			memcpy(shown.text + used, "...", 3);
			used += 3;
			break;
		}
		letter = seen_character_bytes(name + i, bytes - i);
		if (letter > 0) {
			memcpy(shown.text + used, name + i, letter);
			used += letter;
			i += letter - 1;
		} else if (c >= ' ' && c < 0x7f && c != '\\')
			shown.text[used++] = (char)c;
		else
			used += (size_t)snprintf(shown.text + used, sizeof(shown.text) - used, "\\x%02x", c);
	}
	shown.text[used] = '\0';
	return shown;
}

static int name_size_check(const char *what, const char *name, size_t bytes, size_t bytes_max, struct reason *reason)
{
	if (bytes == 0)
		return reason_set(reason, STATUS_ENAME, "the %s name is empty", what);
	if (bytes > bytes_max)
		return reason_set(reason, STATUS_ENAME,
		                  "%s name '%s' has %zu bytes, at most %zu are allowed: shorten it", what,
		                  name_show(name, bytes).text, bytes, bytes_max);
	return 0;
}

/* The bytes of the character at text if names may have it, else 0. Profiles stand behind a ':' and before a '='. */
static size_t character_bytes(const char *text, size_t left, bool is_model)
{
	const char c = *text;

	/* Not isalnum(): that one follows the locale. */
	if ((c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z') || (c >= '0' && c <= '9') || (c != '\0' && strchr("._@+=-", c)))
		return 1;
	return !is_model ? 0 : c != '\0' && strchr(":, ", c) ? 1 : seen_character_bytes(text, left);
}

/* Whether a part is "", "." or "..". */
static bool is_path_part(const char *part, size_t bytes)
{
	return bytes <= 2 && memcmp(part, "..", bytes) == 0;
}

/* Scripts often pass their output directory as the name, so this suggests the same name without the parts of a path. */
static int path_refuse(const char *what, const char *name, size_t bytes, struct reason *reason)
{
	char better[MODEL_NAME_BYTES_MAX + 1];
	size_t used = 0;

	for (size_t begin = 0, end = 0; end <= bytes; end++) {
		if (end < bytes && name[end] != '/')
			continue;
		if (!is_path_part(name + begin, end - begin)) {
			memcpy(better + used, name + begin, end - begin);
			used += end - begin;
			better[used++] = '/';
		}
		begin = end + 1;
	}
	return reason_set(reason, STATUS_ENAME,
	                  "%s name '%s' is not allowed, because it has an extra '/', or '.' or '..' as in a path; "
	                  "try '%s'",
	                  what, name_show(name, bytes).text, used > 0 ? name_show(better, used - 1).text : "ema");
}

/* One part, between slashes; name and name_bytes are the whole, for the sentence. */
static int part_check(bool is_model, const char *part, size_t part_bytes, const char *name, size_t name_bytes,
                      struct reason *reason)
{
	const char *what = is_model ? "model" : "profile";
	size_t bytes;

	for (size_t i = 0; i < part_bytes; i += bytes) {
		bytes = character_bytes(part + i, part_bytes - i, is_model);
		if (bytes == 0)
			return reason_set(reason, STATUS_ENAME,
			                  "%s name '%s': '%s' at offset %zu is not allowed; use A-Z a-z 0-9 . _ @ + = "
			                  "-%s",
			                  what, name_show(name, name_bytes).text, name_show(part + i, 1).text,
			                  (size_t)(part - name) + i,
			                  is_model ? " : , spaces or non-ASCII letters" : "");
	}
	if (is_path_part(part, part_bytes))
		return path_refuse(what, name, name_bytes, reason);
	if (part[0] == ' ' || part[part_bytes - 1] == ' ')
		return reason_set(reason, STATUS_ENAME,
		                  "%s name '%s' has a leading or trailing space in '%.*s': remove the space", what,
		                  name_show(name, name_bytes).text, (int)part_bytes, part);
	return 0;
}

/* The bytes of a name without a suffix that consists of the mark and of 1 to count_max such digits. */
static size_t suffix_cut(const char *name, size_t bytes, const char *mark, const char *digits, size_t count_max)
{
	size_t end = bytes;

	while (end > 0 && bytes - end < count_max && name[end - 1] && strchr(digits, name[end - 1]))
		end--;
	if (end == bytes || end < strlen(mark) || memcmp(name + end - strlen(mark), mark, strlen(mark)) != 0)
		return bytes;
	return end - strlen(mark);
}

int model_name_check(const char *name, size_t bytes, struct reason *reason)
{
	const size_t run_bytes =
		suffix_cut(name, suffix_cut(name, bytes, "@", "0123456789", 20), "@run-", "0123456789abcdef", 16);
	int code = name_size_check("model", name, bytes,
				   run_bytes > RUN_NAME_BYTES_MAX ? RUN_NAME_BYTES_MAX : MODEL_NAME_BYTES_MAX, reason);
	size_t begin = 0;

	if (code)
		return code;
	for (size_t end = 0; end <= bytes; end++) {
		if (end < bytes && name[end] != '/')
			continue;
		code = part_check(true, name + begin, end - begin, name, bytes, reason);
		if (code)
			return code;
		begin = end + 1;
	}
	if (name[bytes - 1] == ':')
		return reason_set(reason, STATUS_ENAME,
		                  "model name '%s' must not end in ':', which separates MODEL:PROFILE",
		                  name_show(name, bytes).text);
	return 0;
}

int profile_name_check(const char *name, size_t bytes, struct reason *reason)
{
	int code = name_size_check("profile", name, bytes, PROFILE_NAME_BYTES_MAX, reason);

	if (code == 0 && memchr(name, '=', bytes))
		return reason_set(reason, STATUS_ENAME,
		                  "profile name '%s' must not contain '=', which separates NAME=SCHEDULE",
		                  name_show(name, bytes).text);
	return code ? code : part_check(false, name, bytes, name, bytes, reason);
}

/* Whether the sequence at text, inside valid UTF-8, is a control character: C0, DEL or C1 (U+0080..U+009F). */
static bool is_control(const unsigned char *text, size_t left)
{
	return text[0] < ' ' || text[0] == 0x7f || (text[0] == 0xc2 && left > 1 && text[1] < 0xa0);
}

int tensor_name_check(const char *name, size_t bytes, struct reason *reason)
{
	int code = name_size_check("tensor", name, bytes, TENSOR_NAME_BYTES_MAX, reason);
	const unsigned char *text = (const unsigned char *)name;

	if (code)
		return code;
	if (!utf8_check(name, bytes))
		return reason_set(reason, STATUS_ENAME,
		                  "tensor name '%s' is not UTF-8; rename the tensor", name_show(name, bytes).text);
	for (size_t i = 0; i < bytes; i++) {
		if (is_control(text + i, bytes - i))
			return reason_set(reason, STATUS_ENAME,
			                  "tensor name '%s' has a control character at offset %zu; rename the tensor",
			                  name_show(name, bytes).text, i);
	}
	if (bytes == strlen("__metadata__") && memcmp(name, "__metadata__", bytes) == 0)
		return reason_set(reason, STATUS_ENAME,
		                  "tensor name '__metadata__' is reserved by safetensors; rename the tensor");
	return 0;
}

bool tensor_name_is_wrapper(const char *part, size_t bytes)
{
	static const char *const wrappers[] = {"module", "_orig_mod", "_fsdp_wrapped_module",
	                                       "_checkpoint_wrapped_module"};

	for (size_t i = 0; i < sizeof(wrappers) / sizeof(wrappers[0]); i++) {
		if (strlen(wrappers[i]) == bytes && memcmp(wrappers[i], part, bytes) == 0)
			return true;
	}
	return false;
}

size_t tensor_name_canonical(const char *name, size_t bytes, char *ret_name, size_t capacity)
{
	size_t used = 0, begin = 0;
	bool is_first = true;

	assert(capacity > bytes);
	for (size_t end = 0; end <= bytes; end++) {
		if (end < bytes && name[end] != '.')
			continue;
		if (!tensor_name_is_wrapper(name + begin, end - begin)) {
			if (!is_first)
				ret_name[used++] = '.';
			is_first = false;
			memcpy(ret_name + used, name + begin, end - begin);
			used += end - begin;
		}
		begin = end + 1;
	}
	if (used == 0) {
		/* Nothing of the name would be left: then the words are the model's own. */
		memcpy(ret_name, name, bytes);
		used = bytes;
	}
	ret_name[used] = '\0';
	return used;
}

bool name_ends(const char *name, const char *end)
{
	const size_t bytes = strlen(name), end_bytes = strlen(end);

	return bytes > end_bytes && strcmp(name + bytes - end_bytes, end) == 0;
}

int utf8_check(const char *text, size_t bytes)
{
	size_t i = 0;

	while (i < bytes) {
		uint64_t word;
		size_t character_bytes;

		/* Names are nearly always ASCII: eight at a time while they are. */
		if (bytes - i >= sizeof(word)) {
			memcpy(&word, text + i, sizeof(word));
			if ((word & UINT64_C(0x8080808080808080)) == 0) {
				i += sizeof(word);
				continue;
			}
		}
		character_bytes = utf8_character_bytes(text + i, bytes - i);
		if (character_bytes == 0)
			return 0;
		i += character_bytes;
	}
	return 1;
}

size_t tensor_name_whole_bytes(const char *name)
{
	static const char of[] = " of ";
	const char *open = strrchr(name, '['), *at;
	size_t runs;

	if (!open || open == name)
		return strlen(name);
	runs = strspn(open + 1, "0123456789:,");
	at = open + 1 + runs;
	if (!memchr(open + 1, ':', runs) || strncmp(at, of, strlen(of)) != 0)
		return strlen(name);
	at += strlen(of);
	at += strspn(at, "0123456789,");
	return strcmp(at, "]") == 0 ? (size_t)(open - name) : strlen(name);
}

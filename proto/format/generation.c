/*
 * Makes and reads names of checkpoints, ends a manifest, and parses it. See generation.h.
 */
#include "proto/format/generation.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "proto/format/json_member.h"
#include "proto/format/json_text.h"
#include "proto/util/name.h"
#include "proto/util/number.h"
#include "proto/wire/layout.h"

enum { DIGITS = 20, CHECKSUM_END_BYTES = 13 + 16 + 3 }; /* ,"checksum":"0123456789abcdef"} and a line feed */

void generation_name_write(const struct generation_name *name, char ret_text[GENERATION_NAME_BYTES])
{
	snprintf(ret_text, GENERATION_NAME_BYTES, "%020" PRIu64 "-%020" PRIu64, name->step, name->version);
}

static bool digits_parse(const char *text, uint64_t *ret_number)
{
	const char *end = text;

	return number_scan(&end, ret_number) && end == text + DIGITS;
}

bool generation_name_parse(const char *text, struct generation_name *ret_name)
{
	struct generation_name name;

	if (strlen(text) != GENERATION_NAME_BYTES - 1 || text[DIGITS] != '-' || !digits_parse(text, &name.step) ||
	    !digits_parse(text + DIGITS + 1, &name.version))
		return false;
	*ret_name = name;
	return true;
}

bool generation_aside_parse(const char *text, struct generation_name *ret_name, uint64_t *ret_wall_s)
{
	static const char mark[] = ".bad-";
	const char *time = text + GENERATION_NAME_BYTES - 1 + strlen(mark);
	char name[GENERATION_NAME_BYTES];

	if (strlen(text) <= GENERATION_NAME_BYTES - 1 + strlen(mark))
		return false;
	memcpy(name, text, GENERATION_NAME_BYTES - 1);
	name[GENERATION_NAME_BYTES - 1] = '\0';
	if (strncmp(text + GENERATION_NAME_BYTES - 1, mark, strlen(mark)) != 0 || !generation_name_parse(name, ret_name))
		return false;
	return number_scan(&time, ret_wall_s) && *time == '\0';
}

int generation_compare(const struct generation_name *a, const struct generation_name *b)
{
	if (a->version != b->version)
		return a->version < b->version ? -1 : 1;
	return (a->step > b->step) - (a->step < b->step);
}

void generation_directory_write(const char *model, char ret_directory[GENERATION_DIRECTORY_BYTES])
{
	snprintf(ret_directory, GENERATION_DIRECTORY_BYTES, "%s", model);
	for (char *at = ret_directory; *at; at++)
		if (*at == '/')
			*at = '%';
}

bool generation_directory_parse(const char *directory, char ret_model[MODEL_NAME_BYTES_MAX + 1])
{
	char model[MODEL_NAME_BYTES_MAX + 1];
	size_t bytes = strlen(directory);

	if (bytes > MODEL_NAME_BYTES_MAX || strchr(directory, '/'))
		return false;
	memcpy(model, directory, bytes + 1);
	for (char *at = model; *at; at++)
		if (*at == '%')
			*at = '/';
	if (model_name_check(model, bytes, NULL) != 0)
		return false;
	memcpy(ret_model, model, bytes + 1);
	return true;
}

void generation_file_name(const char *profile, char ret_name[GENERATION_FILE_NAME_BYTES])
{
	snprintf(ret_name, GENERATION_FILE_NAME_BYTES, "%s.safetensors", profile);
}

/* What ends a text whose bytes before have this checksum. */
static void checksum_end(const char *text, size_t text_bytes, char ret_end[CHECKSUM_END_BYTES + 1])
{
	snprintf(ret_end, CHECKSUM_END_BYTES + 1, ",\"checksum\":\"%016" PRIx64 "\"}\n",
	         layout_checksum(text, text_bytes));
}

size_t generation_text_end(char *text, size_t text_bytes, const struct generation_file *files, size_t file_count)
{
	char *const limit = text + text_bytes + GENERATION_END_BYTES_MAX;
	char *at = text + text_bytes;
	char end[CHECKSUM_END_BYTES + 1];

	at += snprintf(at, (size_t)(limit - at), ",\"files\":[");
	for (size_t i = 0; i < file_count; i++)
		at += snprintf(at, (size_t)(limit - at),
		               "%s{\"profile\":\"%s\",\"bytes\":%" PRIu64 ",\"xxh3\":\"%016" PRIx64 "\"}", i > 0 ? "," : "", files[i].profile, files[i].bytes, files[i].checksum);
	at += snprintf(at, (size_t)(limit - at), "]");
	checksum_end(text, (size_t)(at - text), end);
	memcpy(at, end, CHECKSUM_END_BYTES + 1);
	return (size_t)(at - text) + CHECKSUM_END_BYTES;
}

size_t generation_text_cut(const char *text, size_t text_bytes)
{
	static const char key[] = ",\"files\":[";
	size_t found = 0;

	for (const char *at = text; (at = memmem(at, text_bytes - (size_t)(at - text), key, strlen(key))) != NULL; at++)
		found = (size_t)(at - text);
	return found;
}

bool generation_text_check(const char *text, size_t text_bytes)
{
	char end[CHECKSUM_END_BYTES + 1];

	if (text_bytes <= CHECKSUM_END_BYTES)
		return false;
	checksum_end(text, text_bytes - CHECKSUM_END_BYTES, end);
	return memcmp(text + text_bytes - CHECKSUM_END_BYTES, end, CHECKSUM_END_BYTES) == 0;
}

/* ---- parsing ----------------------------------------------------------------------------------------------------- */

int generation_corrupt(struct reason *reason, const char *member)
{
	return reason_set(reason, STATUS_ECORRUPT, "its manifest.json is damaged: '%s' is missing or not valid", member);
}

int generation_root_parse(const char *text, size_t text_bytes, json_t **ret_root, struct reason *reason)
{
	json_t *root = NULL;
	int code = json_text_parse(text, text_bytes, &root, NULL);

	if (code == STATUS_EARGUMENT || (!code && !json_is_object(root)))
		code = generation_corrupt(reason, "{");
	else if (!code && member_number(root, "format", 0) != GENERATION_FORMAT)
		code = reason_set(reason, STATUS_EVERSION,
		                  "its format is %" PRIu64 ", but this emad reads format %d: use the emad version that "
		                  "wrote it",
		                  member_number(root, "format", 0), GENERATION_FORMAT);
	if (code)
		json_decref(root);
	else
		*ret_root = root;
	return code;
}

static int files_get(const json_t *rows, struct generation_summary *summary, struct reason *reason)
{
	if (json_array_size(rows) < 1 || json_array_size(rows) > PROFILE_COUNT_MAX)
		return generation_corrupt(reason, "files");
	summary->file_count = (uint32_t)json_array_size(rows);
	for (uint32_t i = 0; i < summary->file_count; i++) {
		const json_t *row = json_array_get(rows, i);
		const char *profile = member_string(row, "profile"), *checksum = member_string(row, "xxh3");
		char *end;

		summary->files[i].bytes = member_number(row, "bytes", UINT64_MAX);
		summary->files[i].checksum = strtoull(checksum, &end, 16);
		if (strlen(checksum) != 16 || *end)
			return generation_corrupt(reason, "xxh3");
		if (summary->files[i].bytes > INT64_MAX)
			return generation_corrupt(reason, "bytes");
		if (profile_name_check(profile, strlen(profile), NULL) != 0)
			return generation_corrupt(reason, "profile");
		strcpy(summary->files[i].profile, profile);
	}
	return 0;
}

static int summary_get(const json_t *root, struct generation_summary *summary, struct reason *reason)
{
	static const char *const required[] = {"version", "step", "updates", "published_us"};
	const char *model = member_string(root, "model");

	for (size_t i = 0; i < sizeof required / sizeof *required; i++)
		if (!json_is_integer(json_object_get(root, required[i])))
			return generation_corrupt(reason, required[i]);
	if (model_name_check(model, strlen(model), NULL) != 0)
		return generation_corrupt(reason, "model");
	*summary = (struct generation_summary){
		.name = {.step = member_number(root, "step", 0), .version = member_number(root, "version", 0)},
		.updates = member_number(root, "updates", 0),
		.published_us = member_number(root, "published_us", 0),
		.average_id = member_number(root, "average_id", 0),
	};
	strcpy(summary->model, model);
	return files_get(json_object_get(root, "files"), summary, reason);
}

int generation_parse(const char *text, size_t text_bytes, struct generation_summary *ret_summary, json_t **ret_root,
                     struct reason *reason)
{
	struct generation_summary summary = {0};
	json_t *root = NULL;
	int code;

	if (!generation_text_check(text, text_bytes))
		return reason_set(reason, STATUS_ECORRUPT,
		                  "its manifest.json is truncated or damaged: the checksum of its %zu bytes does not "
		                  "match",
		                  text_bytes);
	code = generation_root_parse(text, text_bytes, &root, reason);
	if (!code)
		code = summary_get(root, &summary, reason);
	if (!code)
		*ret_summary = summary;
	if (!code && ret_root)
		*ret_root = root;
	else
		json_decref(root);
	return code;
}

bool generation_lineage_get(const json_t *rows, struct lineage *lineage)
{
	if (!json_is_array(rows) || json_array_size(rows) > BRANCH_COUNT_MAX)
		return false;
	for (lineage->count = 0; lineage->count < json_array_size(rows); lineage->count++) {
		json_int_t id, first_step, last_step, end_version;

		if (json_unpack(json_array_get(rows, lineage->count), "[IIII]", &id, &first_step, &last_step, &end_version))
			return false;
		lineage->branches[lineage->count] =
			(struct branch){(uint64_t)id, (uint64_t)first_step, (uint64_t)last_step, (uint64_t)end_version};
	}
	return lineage_is_valid(lineage);
}

/*
 * Files and directories become a list of parts. Only headers are read here.
 */
#include "client/stored/parts.h"

#include "client/files/input_file.h"
#include "client/stored/posthoc_history.h"
#include "proto/util/name.h"
#include "proto/util/number.h"

#include <dirent.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

enum { PART_COUNT_MAX = 100000 };

static const char SUFFIX[] = ".safetensors";

static void part_finish(struct part *part)
{
	free(part->path);
	free(part->model);
	free(part->profile);
	free(part->schedule);
	free(part->updates);
	shard_files_finish(&part->shards);
}

void parts_finish(struct parts *parts)
{
	for (uint32_t i = 0; i < parts->count; i++)
		part_finish(&parts->items[i]);
	free(parts->items);
	*parts = (struct parts){0};
}

void parts_filter(struct parts *parts, uint32_t from, bool (*is_kept)(const struct part *part, const void *context),
                  const void *context)
{
	uint32_t kept = from;

	for (uint32_t i = from; i < parts->count; i++) {
		if (is_kept(&parts->items[i], context))
			parts->items[kept++] = parts->items[i];
		else
			part_finish(&parts->items[i]);
	}
	parts->count = kept;
}

/* Copies a value of the metadata. Absent: NULL and no error. */
static int value_copy(const struct safetensors *contents, const char *key, char **ret_value)
{
	const char *value = safetensors_metadata_get(contents, key);

	if (!value)
		return 0;
	*ret_value = strdup(value);
	return *ret_value ? 0 : -ENOMEM;
}

static int part_fill(struct part *part, const struct safetensors *contents)
{
	const char *step = safetensors_metadata_get(contents, "emad.step");
	int code = value_copy(contents, "emad.model", &part->model);
	struct shard shard;

	part->is_shard = shard_init(&shard, part->path, contents, NULL) != 0 || shard.mark.node_count > 1;
	if (code == 0)
		code = value_copy(contents, "emad.profile", &part->profile);
	if (code == 0)
		code = value_copy(contents, "emad.schedule", &part->schedule);
	if (code == 0)
		code = value_copy(contents, "emad.updates", &part->updates);
	part->is_merged = part->schedule && strncmp(part->schedule, "merge:", strlen("merge:")) == 0 &&
			  safetensors_metadata_number(contents, "emad.sources") > 1;
	part->has_step = step && number_scan(&step, &part->step) && !*step;
	return code ? code : posthoc_history_break(safetensors_metadata_get(contents, "emad.history"), &part->break_step);
}

static int part_read(const char *path, struct part *ret_part, struct reason *reason)
{
	struct part part = {.path = strdup(path)};
	struct safetensors *contents;
	struct input_file source;
	int code;

	if (!part.path)
		return -ENOMEM;
	code = input_file_open(path, true, &source, reason);
	if (code == 0) {
		code = input_file_header(&source, &contents, reason);
		input_file_close(&source);
	}
	if (code == 0) {
		code = part_fill(&part, contents);
		safetensors_destroy(contents);
	}
	if (code)
		part_finish(&part);
	else
		*ret_part = part;
	return code;
}

int parts_add(struct parts *parts, const char *path, struct reason *reason)
{
	int code;

	if (parts->count == PART_COUNT_MAX)
		return reason_set(reason, STATUS_ELIMIT, "cannot average more than %d files at once: omit some",
		                  PART_COUNT_MAX);
	if (parts->count == parts->capacity) {
		const uint32_t capacity = parts->capacity ? 2 * parts->capacity : 16;
		struct part *items = reallocarray(parts->items, capacity, sizeof(*items));

		if (!items)
			return -ENOMEM;
		parts->items = items;
		parts->capacity = capacity;
	}
	code = part_read(path, &parts->items[parts->count], reason);
	if (code == 0)
		parts->count++;
	return code;
}

/* "ema.old-1790000000": what the daemon has moved aside is of another training. */
bool parts_is_aside(const char *name)
{
	const char *old = strstr(name, ".old-");

	return old && old[5] != '\0' && strspn(old + 5, "0123456789") == strlen(old + 5);
}

static int directory_add(struct parts *parts, const char *path, bool is_inner, struct reason *reason);

static int name_add(struct parts *parts, const char *directory, const char *name, bool is_inner, struct reason *reason)
{
	struct stat facts;
	char *path;
	int code = 0;

	if (asprintf(&path, "%s/%s", directory, name) < 0)
		return -ENOMEM;
	if (stat(path, &facts) < 0)
		code = -errno;
	else if (S_ISDIR(facts.st_mode) && !is_inner && !parts_is_aside(name))
		code = directory_add(parts, path, true, reason);
	else if (S_ISREG(facts.st_mode) && name_ends(name, SUFFIX))
		code = parts_add(parts, path, reason);
	if (code == -ENOENT) {
		/* Removed meanwhile: the daemon keeps so many snapshots and no more. */
		reason->text[0] = '\0';
		code = 0;
	} else if (code && !reason->text[0]) {
		reason_set(reason, code, "%s: %s", input_file_name(path), status_text(code));
	}
	free(path);
	return code;
}

static int directory_add(struct parts *parts, const char *path, bool is_inner, struct reason *reason)
{
	DIR *directory = opendir(path);
	struct dirent *entry;
	int code = 0;

	if (!directory)
		return reason_set(reason, -errno, "%s: cannot read the directory: %s", input_file_name(path),
		                  strerrordesc_np(errno));
	while (code == 0) {
		errno = 0;
		entry = readdir(directory);
		if (!entry) {
			if (errno)
				code = reason_set(reason, -errno, "%s: cannot read the directory: %s", input_file_name(path),
				                  strerrordesc_np(errno));
			break;
		}
		if (entry->d_name[0] != '.')
			code = name_add(parts, path, entry->d_name, is_inner, reason);
	}
	closedir(directory);
	return code;
}

int parts_add_directory(struct parts *parts, const char *path, struct reason *reason)
{
	return directory_add(parts, path, false, reason);
}

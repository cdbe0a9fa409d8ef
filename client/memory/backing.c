/*
 * Looks memory up in /proc/self/maps, and follows the modification times of mapped files. See backing.h.
 */
#include "client/memory/backing.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>

#define SECOND_NS INT64_C(1000000000)
#define TICK_NS (SECOND_NS / 50) /* writes within one tick of the kernel's clock get the same time */

/* A mapping that is not private and anonymous. */
struct mapping {
	uintptr_t begin, end;
	char *path; /* owned; NULL: it is shared and writable */
};

/* A line of proc_pid_maps(5): "begin-end rwxp offset device inode path". */
static bool mapping_add(struct backing_round *round, char *line)
{
	struct mapping mapping = {.begin = strtoul(line, &line, 16)};
	struct mapping *grown;
	const char *path;
	bool is_shared;

	mapping.end = strtoul(line + 1, &line, 16);
	is_shared = line[2] == 'w' && line[4] == 's';
	path = strchr(line, '/');
	if (!is_shared && !path)
		return true;
	grown = reallocarray(round->mappings, round->mapping_count + 1, sizeof(mapping));
	if (!grown)
		return false;
	mapping.path = is_shared ? NULL : strndup(path, strcspn(path, "\n"));
	round->mappings = grown;
	round->mappings[round->mapping_count++] = mapping;
	return true;
}

static bool mappings_read(struct backing_round *round)
{
	FILE *file = fopen("/proc/self/maps", "re");
	char *line = NULL;
	size_t capacity = 0;
	bool is_read;

	if (!file)
		return false;
	while (getline(&line, &capacity, file) > 0 && mapping_add(round, line))
		continue;
	is_read = feof(file);
	(void)fclose(file);
	free(line);
	if (!is_read)
		backing_round_finish(round);
	return is_read;
}

/* -1 if the path leads to no file. */
static int64_t modified_ns(struct backing_round *round, const char *path)
{
	struct stat facts;

	if (round->path && strcmp(round->path, path) == 0)
		return round->modified_ns;
	free(round->path);
	round->path = strdup(path);
	round->modified_ns = -1;
	if (stat(path, &facts) == 0 && S_ISREG(facts.st_mode))
		round->modified_ns = facts.st_mtim.tv_sec * SECOND_NS + facts.st_mtim.tv_nsec;
	return round->modified_ns;
}

static struct backing backing_find(struct backing_round *round, uintptr_t begin, uintptr_t end)
{
	struct backing found = {.kind = BACKING_PRIVATE};
	const char *path = NULL;
	struct timespec now;

	if (!round->mappings && !mappings_read(round))
		return (struct backing){.kind = BACKING_UNKNOWN};
	for (const struct mapping *one = round->mappings; one < round->mappings + round->mapping_count; one++) {
		if (one->end <= begin || one->begin >= end)
			continue;
		if (!one->path || (path && strcmp(path, one->path) != 0))
			return (struct backing){.kind = BACKING_VOLATILE};
		path = one->path;
	}
	if (!path)
		return found;
	found.modified_ns = modified_ns(round, path);
	if (found.modified_ns < 0)
		return (struct backing){.kind = BACKING_VOLATILE};
	clock_gettime(CLOCK_REALTIME, &now);
	if (llabs(now.tv_sec * SECOND_NS + now.tv_nsec - found.modified_ns) > TICK_NS)
		found.path = strdup(path);
	found.kind = found.path ? BACKING_FILE : BACKING_UNKNOWN;
	return found;
}

bool backing_is_untouched(struct backing *backing, struct backing_round *round, const void *memory, uint64_t bytes)
{
	if (backing->kind == BACKING_UNKNOWN) {
		*backing = backing_find(round, (uintptr_t)memory, (uintptr_t)memory + bytes);
		/* A file may have been written before this first look at it. */
		return backing->kind == BACKING_PRIVATE;
	}
	if (backing->kind == BACKING_FILE && modified_ns(round, backing->path) != backing->modified_ns)
		backing->kind = BACKING_VOLATILE;
	return backing->kind != BACKING_VOLATILE;
}

void backing_forget(struct backing *backing)
{
	free(backing->path);
	*backing = (struct backing){0};
}

void backing_round_finish(struct backing_round *round)
{
	for (uint32_t i = 0; i < round->mapping_count; i++)
		free(round->mappings[i].path);
	free(round->mappings);
	free(round->path);
	*round = (struct backing_round){0};
}

/*
 * Scans a shared state directory for the shards and copies of a run, and adds up their sizes. See shared_home.h.
 */
#include "client/stored/shared_home.h"

#include "proto/system/user_settings.h"

#include <errno.h>
#include <search.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

static const char DIGITS[] = "0123456789";

int shared_home_init(struct shared_home *home, const char *path)
{
	struct paths *nodes = &home->nodes;
	bool is_named_by_user = false;
	uint64_t count = 0;

	*home = (struct shared_home){.path = strdup(path)};
	if (!home->path || paths_list(nodes, path, NULL) == -ENOMEM)
		return -ENOMEM;
	for (uint64_t i = 0; i < nodes->count; i++) {
		/*
		 * emad never creates node-0. If it exists, the user has named these directories, and emad leaves them
		 * alone.
		 */
		is_named_by_user |= strcmp(path_name(nodes->items[i]), USER_NODE_DIRECTORY "0") == 0;
		if (!is_named_by_user && user_state_dir_node(nodes->items[i]) > 0)
			nodes->items[count++] = nodes->items[i];
		else
			free(nodes->items[i]);
	}
	nodes->count = count;
	return 0;
}

void shared_home_finish(struct shared_home *home)
{
	free(home->path);
	paths_finish(&home->nodes);
}

/* Tells a DDP node's copy from a run that a user happens to have called NAME+rankN. Its checkpoints have a mark. */
static bool is_copy_of(const struct stored_checkpoint *copy, const struct stored_checkpoint *original)
{
	return copy ? copy->mark.is_copy : original && original->job.count > 0;
}

bool shared_home_is_copy(const struct shared_home *home, const char *name, char ret_model[MODEL_NAME_BYTES_MAX + 1])
{
	struct stored_node copy = {.path = NULL}, original = {.path = NULL};
	const char *suffix = strrchr(name, '+');
	char digits[8], more;
	bool is_copy;

	if (!suffix || sscanf(suffix, "+rank%7[0-9]%c", digits, &more) != 1)
		return false;
	(void)snprintf(ret_model, MODEL_NAME_BYTES_MAX + 1, "%.*s", (int)(suffix - name), name);
	is_copy = stored_node_init(&copy, home->path, name) == 0 &&
		  stored_node_init(&original, home->path, ret_model) == 0 && is_copy_of(copy.head, original.head);
	stored_node_finish(&copy);
	stored_node_finish(&original);
	return is_copy;
}

/* Returns the entries of DIRECTORY/KIND/NAME. A directory that cannot be read counts as empty. */
static struct paths entries_list(const char *directory, const char *kind, const char *name)
{
	struct paths entries = {.items = NULL};
	char path[PATH_MAX];

	if (snprintf(path, sizeof(path), "%s/%s/%s", directory, kind, name) < (int)sizeof(path))
		(void)paths_list(&entries, path, NULL);
	return entries;
}

static bool has_copy_in(const char *directory, const char *kind, const char *name)
{
	struct paths entries = entries_list(directory, kind, "");
	bool is_found = false;

	for (uint64_t i = 0; i < entries.count && !is_found; i++) {
		const char *entry = path_name(entries.items[i]);

		is_found = strncmp(entry, name, strlen(name)) == 0 &&
			   strncmp(entry + strlen(name), "+rank", strlen("+rank")) == 0;
	}
	paths_finish(&entries);
	return is_found;
}

bool shared_home_may_have_copies(const struct shared_home *home, const char *model)
{
	char name[GENERATION_DIRECTORY_BYTES];

	generation_directory_write(model, name);
	return has_copy_in(home->path, "checkpoints", name) || has_copy_in(home->path, "claims", name);
}

bool stored_claim_exists(const char *directory, const char *model)
{
	char name[GENERATION_DIRECTORY_BYTES];

	generation_directory_write(model, name);
	return stored_directory_exists(directory, "claims", name);
}

/* ---- disk usage -------------------------------------------------------------------------------------------------- */

static int inode_compare(const void *left, const void *right)
{
	return memcmp(left, right, sizeof(ino_t));
}

static bool is_counted(struct stored_usage *usage, const struct stat *file)
{
	ino_t *inode;

	if (file->st_nlink < 2)
		return false;
	if (tfind(&file->st_ino, &usage->linked, inode_compare))
		return true;
	inode = malloc(sizeof(*inode));
	if (inode && !tsearch(memcpy(inode, &file->st_ino, sizeof(*inode)), &usage->linked, inode_compare))
		free(inode);
	return false;
}

/*
 * Adds the sizes of the files in each subdirectory of DIRECTORY/KIND/NAME. Files at other depths belong to other
 * models, because names may contain slashes.
 */
static void files_add(struct stored_usage *usage, const char *directory, const char *kind, const char *name)
{
	struct paths parents = entries_list(directory, kind, name);

	for (uint64_t p = 0; p < parents.count; p++) {
		const bool is_archived = strstr(name, "%%old-") || strstr(path_name(parents.items[p]), ".old-");
		struct paths files = {.items = NULL};
		struct stat file;

		(void)paths_list(&files, parents.items[p], NULL);
		for (uint64_t i = 0; i < files.count; i++) {
			if (lstat(files.items[i], &file) != 0 || !S_ISREG(file.st_mode) || is_counted(usage, &file))
				continue;
			usage->bytes += (uint64_t)file.st_size;
			usage->archived_bytes += is_archived ? (uint64_t)file.st_size : 0;
		}
		paths_finish(&files);
	}
	paths_finish(&parents);
}

/*
 * Returns whether an entry of "checkpoints" is NAME, a kept version NAME@STEP, or either with a suffix such as
 * "%%old-TIME".
 */
static bool is_of_name(const char *entry, const char *name)
{
	if (strncmp(entry, name, strlen(name)) != 0)
		return false;
	entry += strlen(name);
	if (entry[0] == '@' && strspn(entry + 1, DIGITS) > 0)
		entry += 1 + strspn(entry + 1, DIGITS);
	return !entry[0] || strncmp(entry, "%%", 2) == 0;
}

struct paths shared_home_sharded_list(const struct shared_home *home)
{
	return home->nodes.count > 0 ? entries_list(home->nodes.items[0], "checkpoints", "")
				     : (struct paths){.count = 0};
}

bool stored_entries_have(const struct paths *entries, const char *model)
{
	char name[GENERATION_DIRECTORY_BYTES];

	generation_directory_write(model, name);
	for (uint64_t i = 0; i < entries->count; i++)
		if (is_of_name(path_name(entries->items[i]), name))
			return true;
	return false;
}

void stored_usage_add(struct stored_usage *usage, const char *directory, const char *model)
{
	struct paths entries = entries_list(directory, "checkpoints", "");
	char name[GENERATION_DIRECTORY_BYTES];

	generation_directory_write(model, name);
	for (uint64_t i = 0; i < entries.count; i++)
		if (is_of_name(path_name(entries.items[i]), name))
			files_add(usage, directory, "checkpoints", path_name(entries.items[i]));
	files_add(usage, directory, "snapshots", model);
	paths_finish(&entries);
}

void stored_usage_finish(struct stored_usage *usage)
{
	tdestroy(usage->linked, free);
	usage->linked = NULL;
}

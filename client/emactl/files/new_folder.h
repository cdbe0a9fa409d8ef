/*
 * A folder that appears whole or not at all: it is filled under another name beside its place, and renamed when all of it is on
 * the disk.
 *
 *     new_folder_begin      makes the empty folder beside its place; create files in .fd
 *     new_folder_commit     gives it its name, also on the disk, and removes what it replaces
 *     new_folder_abandon    removes it, in place of new_folder_commit or after that has failed
 */
#pragma once

#include <stdbool.h>

#include "client/files/temporary.h"
#include "proto/wire/status.h"

struct new_folder {
	char *path;      /* owned; absolute if the folder exists already */
	struct temporary temporary; /* where the folder lies until it is renamed */
	int fd;
	bool replaces;   /* another folder may be there, which the new one replaces at once */
};

/* The right to replace a folder. It is a lock on a file beside the folder: NFS locks a directory for one node only. */
struct folder_lock {
	char *path; /* owned */
	int fd;     /* -1: there is no lock, and the work goes on */
};

/* Waits for the lock. folder_unlock must follow, and removes the file. */
struct folder_lock folder_lock(const char *path);
void folder_unlock(struct folder_lock *lock);

/*
 * Makes the temporary folder. -EEXIST: path is something else than an empty folder, and `replaces` is false; -errno; each with a
 * sentence. Only the holder of folder_lock may replace a folder.
 */
int new_folder_begin(const char *path, bool replaces, struct new_folder *ret_folder, struct reason *reason);
int new_folder_commit(struct new_folder *folder, struct reason *reason);
void new_folder_abandon(struct new_folder *folder);

/*
 * Removes a folder. It gets another name first, so that nobody finds a part of it. What cannot be deleted yet
 * stays under that name.
 */
int new_folder_discard(const char *path, struct reason *reason);

/* Removes a file, or a folder with all that is in it. It is no error if there is none. -errno with a sentence. */
int folder_remove(const char *path, struct reason *reason);

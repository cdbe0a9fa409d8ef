/*
 * The only way into the state directory: it, and every directory below it, is opened here.
 *
 * Directories are opened one after the other. None below the state directory may be a link or another user's, so that nobody can
 * lead the daemon out of it. New ones have mode 0700, and their names outlive a power cut.
 */
#pragma once

#include <stdbool.h>

#include "daemon/io/store/place.h"

/* A directory in the state directory, with what is above it. */
struct files_directory {
	int root;   /* the state directory, locked as long as this is open; -1: closed, like the others */
	int parent; /* the directory above fd; may be the root */
	int fd;     /* the directory itself; may be the root */
};

/*
 * Opens "snapshots/run42/net/ema"; "" is the state directory itself, which may be a link: where it lies is the operator's
 * choice. makes: missing ones are made. Each job opens all of them anew, so that their file systems can be mounted anew
 * in between. -errno with a sentence. files_directory_close is right on failure too.
 */
int files_directory_open(const struct files_place *place, const char *path, bool makes, struct files_directory *directory,
                         struct reason *reason);

/*
 * Goes to another path in the same state directory, even if something was mounted over that meanwhile. On failure the last directory
 * that could be opened is open.
 */
int files_directory_change(const struct files_place *place, struct files_directory *directory, const char *path, bool makes,
                           struct reason *reason);

void files_directory_close(const struct files_place *place, struct files_directory *directory);

/* Opens a directory in another one, which stays open. */
int files_directory_open_in(const struct files_place *place, int parent, const char *name, bool makes, int *ret_fd,
                            struct reason *reason);

/*
 * Renames a file or a link that is in the place of a directory to "NAME%%file-TIME", which no scan lists. False: that
 * has failed. The functions that make directories do this to files themselves, and `reason` is then a warning.
 */
bool files_foreign_move(const struct files_place *place, int parent, const char *name, struct reason *warning);

/*
 * Calls take for each name in a directory until it returns something else than 0, which is then returned; -errno with a
 * sentence that says `path`. take may remove the name.
 */
int files_directory_list(const struct files_place *place, int fd, const char *path,
                         int (*take)(void *context, const char *name), void *context, struct reason *reason);

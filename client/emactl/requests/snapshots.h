/*
 * Finds the snapshots that posthoc and tune read, from the arguments of the command.
 */
#pragma once

#include "client/emactl/emactl.h"
#include "proto/wire/limits.h"

enum { SNAPSHOTS_PATH_COUNT_MAX = 10000 };

struct snapshots {
	const char *model; /* NULL with --files */
	const char *const *paths;
	size_t path_count;
	char *directories[PROFILE_COUNT_MAX]; /* owned, like the next member; none with --files */
	json_t *show;                         /* what the daemon or the state directories say about the model, or NULL */
};

/*
 * from: the value of --from, or NULL. are_files: --files was given. An exit status with the error printed. The caller zeroes
 * *snapshots first, does not move it, and always calls snapshots_close. If `from` has state directories, it
 * becomes emactl->directory.
 */
int snapshots_find(struct emactl *emactl, const char *from, bool are_files, struct snapshots *snapshots);
void snapshots_close(struct snapshots *snapshots);

/* Returns the step of the snapshot that is nearest to a step; 0 if the snapshots cannot be read. */
uint64_t snapshots_nearest(const struct snapshots *snapshots, uint64_t step);

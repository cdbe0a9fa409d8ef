/*
 * The runtime directory: where the sockets are, and the lock that makes this daemon the only one in it.
 */
#pragma once

#include <sys/types.h>

#include "proto/wire/status.h"

struct runtime {
	char path[96]; /* absolute; short enough for the sockets' paths (sockaddr_un holds 107 bytes) */
	int lock_fd;
	uid_t uid; /* of the directory's owner */
	mode_t mode; /* its permissions */
};

/*
 * Makes the directory if it is not there (0755, parents not), and locks it. -EEXIST with the pid of the daemon that
 * has the lock, and that notices nothing of this. -errno with a sentence that names the path.
 */
int runtime_open(const char *path, struct runtime *ret_runtime, struct reason *reason);

/*
 * Makes the directory and the lock anew where somebody has removed them, as cleaners of temporary files do. -EEXIST: another
 * daemon has taken the place; -errno. Both with a sentence, and the present lock stays.
 */
int runtime_renew(struct runtime *runtime, struct reason *reason);

/* Removes the lock file and lets go of the lock. */
void runtime_close(struct runtime *runtime);

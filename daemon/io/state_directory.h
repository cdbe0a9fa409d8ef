/*
 * The daemon's hold on its state directory: its lock, and the mount that it is on.
 *
 * The path may lead to another directory at any time. If the directory was deleted, or something was mounted over it,
 * the daemon locks the new one. If its mount has gone, the daemon writes nothing at the path until the mount is back,
 * because the mount would hide those files.
 */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>

#include "proto/system/filesystem.h"
#include "proto/wire/status.h"

struct state_directory {
	const char *path;        /* borrowed */
	const char *runtime_dir; /* borrowed */
	bool is_shared;          /* other daemons that share it may hold the lock too */
	int lock_fd;             /* -1: it is not locked */
	bool is_probed;
	struct filesystem filesystem;
	_Atomic uid_t owner; /* a copy of filesystem.owner that any thread may read */
};

/*
 * Creates the directory if it is missing (its parents not), and locks it. Fails if another daemon has it (-EEXIST), or
 * if it can neither be written nor has checkpoints to read (-errno). Trouble that may pass, such as a full disk or a
 * missing mount, is no failure: then `reason` has a warning. state_directory_close must follow in any case.
 */
int state_directory_open(struct state_directory *state, struct reason *reason);

/*
 * Makes sure that the directory which is at the path now is locked. One thread at a time. -EEXIST: another daemon has
 * it; -ENODEV: its mount has gone; -errno. All come with a message.
 */
int state_directory_renew(struct state_directory *state, struct reason *reason);

void state_directory_close(struct state_directory *state);

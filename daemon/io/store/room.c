/*
 * See room.h.
 */
#include "daemon/io/store/room.h"

#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <string.h>

#include "daemon/core/store/job.h"
#include "proto/system/user_settings.h"
#include "proto/util/quantity.h"

/* Whether the nodes of a job share the state directory, as client/connection/node_daemon.h describes. */
static bool has_node_directories(const struct files_place *place)
{
	char path[PATH_MAX];
	int fd;

	if (user_state_dir_node(place->state_dir) != 0)
		return true;
	snprintf(path, sizeof path, "%s/" USER_NODE_DIRECTORY "1", place->state_dir);
	fd = place->calls->open(path, O_RDONLY | O_DIRECTORY | O_CLOEXEC);
	if (fd >= 0)
		place->calls->close(fd);
	return fd >= 0;
}

int files_room_check(const struct files_place *place, int directory, uint64_t bytes, struct job_room *room,
		     struct reason *reason)
{
	uint64_t reserve_bytes = room->reserve_bytes;
	struct statvfs disk;

	/* Some FUSE file systems report no size, and others one without a limit. */
	if (!place->calls->fstatvfs || place->calls->fstatvfs(directory, &disk) != 0 || disk.f_blocks == 0 ||
	    __builtin_mul_overflow(disk.f_bavail, disk.f_frsize, &room->free_bytes))
		return 0;
	if (room->shard_count > 1 && (room->is_remote || has_node_directories(place)))
		reserve_bytes *= room->shard_count;
	if (room->free_bytes < bytes) {
		room->refusal = ROOM_FULL;
		return reason_set(reason, -ENOSPC, "cannot write %s with %s free: %s%s", quantity_size(bytes).text,
				  quantity_size(room->free_bytes).text, strerror(ENOSPC), place->space_hint);
	}
	if (room->free_bytes - bytes < reserve_bytes) {
		room->refusal = ROOM_RESERVED;
		return reason_set(reason, -ENOSPC,
				  "only %s are free, so it would use some of the %s that keep-free= reserves for your "
				  "own checkpoints%s",
				  quantity_size(room->free_bytes).text, quantity_size(reserve_bytes).text,
				  place->space_hint);
	}
	return 0;
}

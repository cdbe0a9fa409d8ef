/*
 * See room.h.
 */
#include "daemon/io/store/room.h"

#include <errno.h>
#include <fcntl.h>
#include <linux/magic.h>
#include <stdio.h>
#include <string.h>
#include <sys/vfs.h>
#include <unistd.h>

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

/* Sets free_bytes and size_bytes. Some FUSE file systems report no size, and others one without a limit. */
static bool free_measure(const struct files_place *place, int fd, struct job_room *room)
{
	struct statvfs disk;

	if (!place->calls->fstatvfs || place->calls->fstatvfs(fd, &disk) != 0 || disk.f_blocks == 0 ||
	    __builtin_mul_overflow(disk.f_bavail, disk.f_frsize, &room->free_bytes) ||
	    __builtin_mul_overflow(disk.f_blocks, disk.f_frsize, &room->size_bytes))
		return false;
	room->free_bytes -= room->free_bytes < place->paused_bytes ? room->free_bytes : place->paused_bytes;
	return true;
}

void files_room_read(const char *path, struct disk_facts *facts)
{
	struct statvfs disk;

	if (statvfs(path, &disk) == 0)
		*facts = (struct disk_facts){disk.f_blocks * disk.f_frsize, disk.f_bavail * disk.f_frsize};
}

/* The free space of btrfs shows writes and deletions only after its next commit. Returns whether it has committed. */
static bool changes_commit(int directory)
{
	struct statfs disk;

	return fstatfs(directory, &disk) == 0 && (uint32_t)disk.f_type == BTRFS_SUPER_MAGIC && syncfs(directory) == 0;
}

static int reserve_refuse(const struct files_place *place, struct job_room *room, struct reason *reason)
{
	room->refusal = ROOM_RESERVED;
	return reason_set(
		reason, -ENOSPC,
		"only %s are free, and %s are reserved for your own checkpoints (if they are on another disk, set "
		"keep-free=0 in emad.conf and reload the daemon)%s",
		quantity_size(room->free_bytes).text, quantity_size(room->reserve_bytes).text, place->space_hint);
}

static int limit_refuse(struct job_room *room, struct reason *reason)
{
	room->refusal = ROOM_OVER_LIMIT;
	return reason_set(
		reason, -ENOSPC,
		"the run's owner has stored %s, and the limit is %s (disk-max-per-user); the owner can delete runs "
		"that are no longer needed, or an administrator can raise the limit",
		quantity_size(room->owner_bytes).text, quantity_size(room->owner_bytes_max).text);
}

int files_room_check(const struct files_place *place, int directory, uint64_t bytes, struct job_room *room,
		     struct reason *reason)
{
	uint64_t left_bytes;
	bool is_tight;

	room->write_bytes = bytes;
	room->yield_bytes = 0;
	if (room->is_over_limit)
		return limit_refuse(room, reason);
	if (room->is_unchecked || !free_measure(place, directory, room))
		return 0;
	if (room->shard_count > 1 && (room->is_remote || has_node_directories(place)))
		room->reserve_bytes *= room->shard_count;
	room->shard_count = 1;
	is_tight = room->free_bytes / 2 < bytes + room->reserve_bytes;
	if (is_tight && room->may_follow_deletion && changes_commit(directory))
		(void)free_measure(place, directory, room);
	if (room->free_bytes + room->freed_bytes < bytes) {
		room->refusal = ROOM_FULL;
		return reason_set(reason, -ENOSPC, "cannot write %s with %s free: %s%s", quantity_size(bytes).text,
				  quantity_size(room->free_bytes).text, strerror(ENOSPC), place->space_hint);
	}
	left_bytes = room->free_bytes > bytes ? room->free_bytes - bytes : 0;
	if (left_bytes >= room->reserve_bytes)
		return 0;
	if (!room->is_admitted)
		return reserve_refuse(place, room, reason);
	/* The write alone never gets this far, and the other program still has room while the write is deleted. */
	if (!room->is_required)
		room->yield_bytes = left_bytes / 2 < bytes ? left_bytes / 2 : bytes;
	return 0;
}

bool files_room_yields(const struct files_place *place, int fd, struct reason *reason)
{
	struct job_room *room = place->room;

	if (!room || room->yield_bytes == 0 || !free_measure(place, fd, room) || room->free_bytes >= room->yield_bytes)
		return false;
	room->has_yielded = true;
	(void)reserve_refuse(place, room, reason);
	return true;
}

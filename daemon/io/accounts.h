/*
 * Users and groups of the host, by libc's name service.
 *
 * The name service may ask other hosts, which takes time. Once the loop runs, call these on a work queue (io/common/work_queue.h).
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

/* The number of a name, -ENOENT where there is none, -EIO where the name service fails, -ENOMEM. */
int accounts_user(const char *name, uint32_t *ret_uid);
int accounts_group(const char *name, uint32_t *ret_gid);

/*
 * The groups of a user, its own among them; none for a user without a name. *ret_groups is owned by the caller, and NULL
 * where there are none. -EIO where the user cannot be asked for, -ENOMEM.
 */
int accounts_groups(uint32_t uid, uint32_t **ret_groups, size_t *ret_count);

/*
 * Keeps a list of users with their groups. See groups.h.
 */
#include "daemon/core/common/groups.h"

#include <stdlib.h>
#include <string.h>

struct user_groups {
	LIST_ENTRY(user_groups) link;
	uint32_t uid;
	bool is_known, is_asked;
	uint64_t first_ms; /* when somebody first asked for these groups */
	uint64_t used_ms;  /* when somebody last asked for them */
	uint64_t asked_ms; /* when the host was last asked for them */
	uint64_t due_ms;   /* when it is to be asked again */
	uint32_t *ids;     /* owned */
	size_t count;
};

static void user_free(struct user_groups *user)
{
	LIST_REMOVE(user, link);
	free(user->ids);
	free(user);
}

void groups_finish(struct groups *groups)
{
	LIST_EACH (user, &groups->users, link)
		user_free(user);
}

static struct user_groups *user_find(const struct groups *groups, uint32_t uid)
{
	LIST_EACH (user, &groups->users, link)
		if (user->uid == uid)
			return user;
	return NULL;
}

enum groups_state groups_of(struct groups *groups, uint32_t uid, uint64_t now_ms, const uint32_t **ret_ids,
                            size_t *ret_count)
{
	struct user_groups *user = user_find(groups, uid);

	*ret_ids = NULL;
	*ret_count = 0;
	if (!user) {
		user = malloc(sizeof *user);
		if (!user)
			return GROUPS_LATE;
		*user = (struct user_groups){.uid = uid, .first_ms = now_ms};
		LIST_INSERT_HEAD(&groups->users, user, link);
	}
	user->used_ms = now_ms;
	if (!user->is_known)
		return now_ms - user->first_ms < GROUPS_LATE_MS ? GROUPS_ASKED : GROUPS_LATE;
	*ret_ids = user->ids;
	*ret_count = user->count;
	return GROUPS_KNOWN;
}

bool groups_next(struct groups *groups, uint64_t now_ms, uint32_t *ret_uid)
{
	LIST_EACH (user, &groups->users, link) {
		if (!user->is_asked && now_ms - user->used_ms >= GROUPS_KEEP_MS) {
			user_free(user);
		} else if (!user->is_asked && now_ms >= user->due_ms) {
			user->is_asked = true;
			user->asked_ms = now_ms;
			*ret_uid = user->uid;
			return true;
		}
	}
	return false;
}

static uint64_t renew_ms(uint64_t took_ms)
{
	uint64_t ms = took_ms * GROUPS_RENEW_FACTOR;

	return ms < GROUPS_RENEW_MS_MIN ? GROUPS_RENEW_MS_MIN : ms > GROUPS_RENEW_MS_MAX ? GROUPS_RENEW_MS_MAX : ms;
}

bool groups_learn(struct groups *groups, uint32_t uid, uint64_t now_ms, int code, uint32_t *ids, size_t count)
{
	struct user_groups *user = user_find(groups, uid);
	bool is_same;

	if (user) {
		user->is_asked = false;
		user->due_ms = now_ms + renew_ms(now_ms - user->asked_ms);
	}
	if (!user || code) {
		free(ids);
		return false;
	}
	is_same = user->is_known && user->count == count && (count == 0 || memcmp(user->ids, ids, count * sizeof *ids) == 0);
	free(user->ids);
	user->ids = ids;
	user->count = count;
	user->is_known = true;
	return !is_same;
}

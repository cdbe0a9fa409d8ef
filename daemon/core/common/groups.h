/*
 * The groups of users, as the host has answered, and when it is to be asked again.
 *
 * Answers are renewed as long as somebody asks for them, so that a user who has left a group soon loses its rights everywhere.
 * The longer an answer takes, the longer it is kept. A renewal that fails changes nothing.
 *
 * Loop thread only; time comes in as an argument.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "daemon/core/common/list.h"

enum {
	GROUPS_RENEW_FACTOR = 20,      /* the host is asked again after so many times as long as its answer took, */
	GROUPS_RENEW_MS_MIN = 500,     /* but not sooner than this */
	GROUPS_RENEW_MS_MAX = 60000,   /* and not later than this */
	GROUPS_KEEP_MS = 60000,        /* how long an answer is renewed that nobody asks for */
	GROUPS_LATE_MS = 10000,        /* how long a first answer is waited for */
};

enum groups_state {
	GROUPS_KNOWN,
	GROUPS_ASKED, /* wait */
	GROUPS_LATE,  /* no answer came in time: go on without */
};

/* All zero at first. */
struct groups {
	LIST_HEAD(, user_groups) users; /* owned */
};

void groups_finish(struct groups *groups);

/* The groups of a user, borrowed until the next call; none unless they are known. */
enum groups_state groups_of(struct groups *groups, uint32_t uid, uint64_t now_ms, const uint32_t **ret_ids,
                            size_t *ret_count);

/* A user whom the host is to be asked about now, and who counts as asked about from then on. False: nobody. */
bool groups_next(struct groups *groups, uint64_t now_ms, uint32_t *ret_uid);

/* The host's answer; takes the ids. code: 0, or why there are none. Returns whether it is another than before. */
bool groups_learn(struct groups *groups, uint32_t uid, uint64_t now_ms, int code, uint32_t *ids, size_t count);

/*
 * Adds up what each user holds. See shares.h.
 */
#include "daemon/core/common/shares.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

struct share_user {
	LIST_ENTRY(share_user) link;
	bool is_remote;
	int64_t uid;                        /* -1: not known */
	char name[PEER_NAME_BYTES_MAX + 1]; /* of the token */
	bool is_trusted;                    /* let into everything, on this host */
	uint64_t share_count;
	uint64_t held[SHARE_KIND_COUNT];
};

/* The words with which a refusal says how much there is already: "9 requests of uid 7 are waiting already". */
static const struct {
	const char *noun, *verb, *setting;
} kinds[SHARE_KIND_COUNT] = {
	[SHARE_WAITS] = { "requests", "are waiting", "waiting-max" },
	[SHARE_WAIT_BYTES] = { "bytes of requests", "are waiting", "waiting-memory-max" },
	[SHARE_CONNECTIONS] = { "connections", "exist", "connections-max" },
	[SHARE_ATTACHED] = { "connections to attach.sock", "exist", "connections-max" },
	[SHARE_HTTP] = { "connections", "exist", "http-connections-max" },
	[SHARE_REFUSALS] = { "connections", "are refused", "a fixed limit" },
	[SHARE_BODY_BYTES] = { "bytes of large messages", "are arriving", "receiving-max" },
	[SHARE_REPLY_BYTES] = { "bytes of replies", "are waiting to be read", "replies-max" },
	[SHARE_LEASES] = { "EMA versions held by remote readers", "exist", "a fixed limit" },
};

void shares_finish(struct shares *shares)
{
	LIST_EACH (user, &shares->users, link)
		free(user);
	free(shares->spare);
}

/* Finds the user that a peer is; NULL: the user has no share yet. */
static struct share_user *user_find(const struct shares *shares, const struct peer *peer)
{
	LIST_EACH (user, &shares->users, link)
		if (user->is_remote == peer->remote && user->uid == peer->uid && strcmp(user->name, peer->name) == 0)
			return user;
	return NULL;
}

int share_begin(struct share *share, struct shares *shares, const struct peer *peer)
{
	struct share_user *user = user_find(shares, peer);

	if (!user) {
		user = shares->spare ? shares->spare : malloc(sizeof *user);
		if (!user)
			return -ENOMEM;
		shares->spare = NULL;
		*user = (struct share_user){.is_remote = peer->remote, .uid = peer->uid};
		strcpy(user->name, peer->name);
		LIST_INSERT_HEAD(&shares->users, user, link);
	}
	user->is_trusted = peer->refused == 0 && !peer->remote;
	user->share_count++;
	*share = (struct share){ .shares = shares, .user = user };
	return 0;
}

static void user_text(const struct share_user *user, char *text, size_t capacity)
{
	if (user->name[0])
		snprintf(text, capacity, "'%s'", user->name);
	else if (user->is_remote || user->uid < 0)
		snprintf(text, capacity, "clients without a token");
	else
		snprintf(text, capacity, "uid %" PRId64, user->uid);
}

int share_take(struct share *share, enum share_kind kind, uint64_t amount, uint64_t max, struct reason *reason)
{
	const struct share_user *user = share->user;
	uint64_t all = share->shares->held[kind], mine = user->held[kind];
	uint64_t open = user->is_remote && all > 0 ? max - max / 4 : max; /* how much this user may have */
	char who[64], more[48] = "";

	if (amount > 1)
		snprintf(more, sizeof more, ", with no room for %" PRIu64 " more", amount);
	if (all > open || amount > open - all)
		return reason_set(reason, STATUS_EBUSY,
		                  "the daemon is busy: %" PRIu64 " %s %s already, and the limit is %" PRIu64 " "
		                  "(%s%s)%s: try again later",
		                  all, kinds[kind].noun, kinds[kind].verb, open,
		                  open < max ? "for remote clients, three quarters of " : "", kinds[kind].setting, more);
	if (!user->is_trusted && mine > 0 && mine + amount > max - all - amount) {
		user_text(user, who, sizeof who);
		return reason_set(reason, STATUS_EBUSY,
		                  "you have used up your share of the daemon (%s): %" PRIu64 " %s of %s %s already%s. "
		                  "Try again later, or run fewer clients",
		                  kinds[kind].setting, mine, kinds[kind].noun, who, kinds[kind].verb, more);
	}
	share_add(share, kind, amount);
	return 0;
}

int share_place(struct share *share, enum share_kind kind, uint64_t max, struct reason *reason)
{
	int code = share_take(share, kind, 1, max, reason);

	if (!code)
		share_give(share, SHARE_REFUSALS, share->held[SHARE_REFUSALS]);
	return code;
}

bool share_place_refused(struct share *share)
{
	struct reason reason;

	return share->held[SHARE_REFUSALS] > 0 || share_take(share, SHARE_REFUSALS, 1, SHARE_REFUSALS_MAX, &reason) == 0;
}

void share_add(struct share *share, enum share_kind kind, uint64_t amount)
{
	share->held[kind] += amount;
	share->user->held[kind] += amount;
	share->shares->held[kind] += amount;
}

void share_give(struct share *share, enum share_kind kind, uint64_t amount)
{
	if (amount == 0)
		return;
	share->held[kind] -= amount;
	share->user->held[kind] -= amount;
	share->shares->held[kind] -= amount;
}

int share_move(struct share *share, const struct peer *peer)
{
	struct share moved;
	int code = share_begin(&moved, share->shares, peer);

	if (code)
		return code;
	for (int kind = 0; kind < SHARE_KIND_COUNT; kind++)
		share_add(&moved, (enum share_kind)kind, share->held[kind]);
	share_end(share);
	*share = moved;
	return 0;
}

static void user_forget(struct shares *shares, struct share_user *user)
{
	LIST_REMOVE(user, link);
	free(shares->spare);
	shares->spare = user;
}

void share_end(struct share *share)
{
	if (!share->user)
		return;
	for (int kind = 0; kind < SHARE_KIND_COUNT; kind++)
		share_give(share, (enum share_kind)kind, share->held[kind]);
	if (--share->user->share_count == 0)
		user_forget(share->shares, share->user);
	*share = (struct share){ .user = NULL };
}

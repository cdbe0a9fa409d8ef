/*
 * Shares: who holds how much of each limited thing, and what is left for the others.
 *
 * A user may hold as much as is left for all others: alone half of it, so that the next user finds something. A user who holds
 * nothing yet gets whatever is free. Peers on other hosts leave a quarter to those on this host. A user of this host who is let
 * into everything may take all.
 *
 * A user is a uid of this host, a token, or all peers together that come over the network without one.
 *
 * One thread at a time.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/common/list.h"
#include "daemon/core/peer.h"
#include "proto/wire/status.h"

/* What users share, each kind by itself. */
enum share_kind {
	SHARE_WAITS,       /* requests that wait */
	SHARE_WAIT_BYTES,  /* their memory */
	SHARE_CONNECTIONS, /* to emad.sock and over the network */
	SHARE_ATTACHED,    /* to attach.sock */
	SHARE_HTTP,        /* connections of HTTP, at one address */
	SHARE_REFUSALS,    /* connections that are there only to be told that there is no place for them */
	SHARE_BODY_BYTES,  /* large bodies that are being received */
	SHARE_REPLY_BYTES, /* replies that their readers have not taken yet */
	SHARE_LEASES,      /* of readers that share no memory with the daemon */
	SHARE_KIND_COUNT
};

enum { SHARE_REFUSALS_MAX = 64 };

struct share_user;

/* All zero at first. */
struct shares {
	uint64_t held[SHARE_KIND_COUNT]; /* by all */
	LIST_HEAD(, share_user) users;   /* owned: those who have a share */
	struct share_user *spare;        /* owned; kept so that a user who comes again and again allocates nothing */
};

/* Frees everything, also what is still held: nothing may be given back any more. */
void shares_finish(struct shares *shares);

/* What one connection or request holds, for its user. All zero: nothing, of nobody. */
struct share {
	struct shares *shares;
	struct share_user *user;
	uint64_t held[SHARE_KIND_COUNT];
};

/* Begins a share that holds nothing. -ENOMEM. */
int share_begin(struct share *share, struct shares *shares, const struct peer *peer);

/* Takes more. max: how much there is for all users. STATUS_EBUSY with a sentence that names the limit. */
int share_take(struct share *share, enum share_kind kind, uint64_t amount, uint64_t max, struct reason *reason);

/* Takes a place for a connection, and gives back its SHARE_REFUSALS, if it had one. STATUS_EBUSY with a sentence. */
int share_place(struct share *share, enum share_kind kind, uint64_t max, struct reason *reason);

/* Takes a place (SHARE_REFUSALS) for a connection that is only told that there is none for it. False: close it at once. */
bool share_place_refused(struct share *share);

/* Takes more, whatever the limit. */
void share_add(struct share *share, enum share_kind kind, uint64_t amount);

void share_give(struct share *share, enum share_kind kind, uint64_t amount);

/* Moves what a peer holds to the name by which it is known from now on. -ENOMEM: it stays with the old name. */
int share_move(struct share *share, const struct peer *peer);

/* Gives back all that a share holds. */
void share_end(struct share *share);

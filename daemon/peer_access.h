/*
 * Who a peer is, and what it is not let into by the configuration and the tokens in force.
 */
#pragma once

#include "daemon/daemon.h"
#include "daemon/io/network/transport.h"

/*
 * What a peer is not let into: bits of enum access, ACCESS_OWN_ONLY, ACCESS_ASKED and ACCESS_UNSURE. Counts the groups that the kernel knows of the peer,
 * if it does, and those that the host knows of its user.
 */
uint32_t peer_access_classify(void *daemon, int64_t uid, int64_t gid, const uint32_t *groups, size_t group_count);

/* As peer_access_classify, for a peer of the transport, who may be on another host. */
uint32_t peer_access_classify_peer(void *daemon, const struct peer *peer, int64_t gid);

/* Sets up the timer that looks up groups again. The loop must be there. */
void peer_access_init(struct daemon *daemon);

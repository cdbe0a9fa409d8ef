/*
 * Lets one of several jobs that wait for a name take it. Without the lock, all of them would see the name become free
 * and register, and the last one would fence the others.
 *
 * The lock is advisory: a job holds it while it looks whether the name has a trainer, and registers. It ends with the
 * connection, and excludes only clients of the same user, so that nobody can lock others out.
 *
 * A job that has loaded a state and may only evaluate it gives up its registration, and locks "NAME@loaded-ID" instead.
 * That excludes nobody. While either name is locked, the run is not listed as closed, because training may follow.
 *
 * Loop thread only.
 */
#pragma once

#include <stdint.h>

struct service;

void name_lock_peer_gone(struct service *service, uint64_t peer);
void name_lock_finish(struct service *service);

/*
 * Remote trainers, which share no memory with the daemon, and what they have in common with remote readers (remote_lease.h).
 *
 * A trainer claims its stages, sends a snapshot in chunks, each of which the host receives straight into its place, and
 * then pushes as any other. Chunks may say that wider weights travel in a shorter dtype (proto/wire/runs.h).
 *
 * Neither claim nor lease is a matter of one connection, which may break at any time: they end when nothing was heard of
 * their holder for as long as the settings say, or when the holder says so.
 */
#pragma once

#include <stdint.h>

#include "daemon/core/requests/call.h"
#include "proto/wire/runs.h"

/* Adds to the reply to `reserve` what a trainer need not send to that stage. */
void remote_offer(const struct model *model, uint32_t rank, uint32_t stage, struct reply *reply);

/* See service_body_place. */
uint8_t *remote_body_place(struct service *service, const struct instant *now, const struct exchange *exchange,
                           const uint8_t *header, size_t header_bytes, uint64_t body_bytes);

/* 0 if all chunks of a pushed snapshot have come. Else this sends the answer, and returns CALL_ANSWERED. */
enum { CALL_ANSWERED = 2 };
int remote_arrived(struct call *call, struct model *model, uint32_t rank);

/* A stage's snapshot was accepted: from now on no chunk may be received there. */
void remote_settle(const struct service *service, struct model *model, uint32_t rank, uint32_t stage);

/* A connection has ended, on which the rank's remote trainer was heard last. */
void remote_gone(struct service *service, const struct instant *now, struct rank *rank);

/* The trainer gives its claim back. */
int remote_release(struct call *call);

/* Gives up trainers that were not heard for too long. To be called next at service->away_due_ms. */
void remote_tick(struct service *service, const struct instant *now);

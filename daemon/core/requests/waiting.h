/*
 * Waiting requests: those that cannot be answered yet, over whichever protocol they came. Their bytes are kept, and
 * each is simply handled again whenever something has changed in the model that it waits for, until it is answered or
 * its deadline passes.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

struct call;
struct exchange;
struct instant;
struct model;
struct peer;
struct reason;
struct request;
struct segment_order;
struct service;

/* How the requests of one protocol are handled again and failed: those of emad's own, and those of HTTP. */
struct protocol {
	int (*handle)(struct call *call, const uint8_t *header,
		      size_t header_bytes); /* CALL_WAIT, or 0: it has answered */
	void (*fail)(struct service *service, const struct exchange *exchange, int code, const struct reason *reason);
};

void waiting_init(struct service *service);
void waiting_finish(struct service *service);

/*
 * Keeps a request whose handler has said CALL_WAIT. request: the header, decoded. STATUS_EBUSY at a limit,
 * STATUS_ESHUTDOWN, -ENOMEM.
 */
int waiting_add(struct call *call, const struct protocol *protocol, const struct request *request,
		const uint8_t *header, size_t header_bytes);

/*
 * Goes on with a request that its client has sent again after a progress report (interim.h). False: it is a new
 * request.
 */
bool waiting_resume(struct call *call, const uint8_t *header, size_t header_bytes);

/* Handles the requests again that wait for a model; 0: for what is on disk. */
void waiting_retry(struct service *service, const struct instant *now, uint64_t model);

/* Answers the requests that wait for an order's memory: it cannot be had. */
void waiting_fail(struct service *service, uint64_t model, const struct segment_order *order);

/* Handles a peer's requests again when its rights have changed, and so refuses what it may not have any more. */
void waiting_judged(struct service *service, const struct instant *now, const struct peer *peer);

/* Drops the requests of a connection that has ended. */
void waiting_gone(struct service *service, uint64_t peer);

/*
 * waiting_tick reports progress, and answers requests whose deadlines have passed; waiting_due_ms: when, UINT64_MAX
 * for never.
 */
void waiting_tick(struct service *service, const struct instant *now);
uint64_t waiting_due_ms(const struct service *service);

/*
 * Forgets a model that no rank has been registered of, when nobody waits for it any more either. Not one that has taken
 * over an average.
 */
void waiting_forget(struct service *service, struct model *model);

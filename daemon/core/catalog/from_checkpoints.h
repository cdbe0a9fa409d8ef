/*
 * Models that are on disk. At the start the host only says which there are. The daemon reads a model when somebody asks for it
 * (reading.h), several at once. If one cannot be read, the daemon tries again while it serves others, after 250 ms, 500 ms ... 60 s,
 * and when somebody asks for the model: no average on disk is ever replaced by a beginning that nobody wanted. If the daemon lacks the
 * memory even to list the models, it must not go on.
 *
 * Loop thread only; what takes time is done by the host.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/catalog/left_on_disk.h"
#include "daemon/core/host.h"
#include "daemon/core/store/reading.h"

struct model;
struct service;

/* Begins the first round; -ENOMEM. Without a state directory there is nothing to do. */
int recover_from_checkpoints(struct service *service, const struct instant *now);

/* Goes on when the host has done an order. False: the order is not one of recovery's. */
bool recover_done(struct service *service, const struct instant *now, struct file_order *order);

/*
 * Goes on when the memory of a model is there, or cannot be had. lack: why not; NULL: it is there. Does nothing if the model is not being
 * recovered.
 */
void recover_memory(struct service *service, const struct instant *now, const struct model *model, const struct reason *lack);

/*
 * Begins to read what has been asked for; to be called when the requests that wait have been handled again. True: handle them
 * once more.
 */
bool recover_settle(struct service *service, const struct instant *now);

/* When models that could not be read are tried again. UINT64_MAX: nothing is. */
uint64_t recover_due_ms(const struct service *service);
void recover_tick(struct service *service, const struct instant *now);

/*
 * Whether a registration must wait until the daemon has read what is on disk under its name, of which no model is in memory. It is then
 * handled again (waiting.h, model 0). is_first: the registration has not waited yet, and has the daemon look at the disk.
 */
bool recover_waits(struct service *service, const struct instant *now, const char *name, bool is_first);

/* Whether everything that is on disk is known. */
bool recover_is_sure(const struct service *service);

/*
 * Whether a request other than a registration must wait until a model has been read: CALL_WAIT, or what recover_check returns.
 */
int recover_ask(struct service *service, const char *name, bool is_first, struct reason *reason);

/* 0 where no model of that name is on disk; else a sentence that says so, or that nobody can know, and why. */
int recover_check(const struct service *service, const char *name, struct reason *reason);

void recover_finish(struct service *service);

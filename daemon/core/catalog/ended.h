/*
 * Models whose training has ended: no trainer holds them, and nobody reads them or waits for them. They live on disk alone.
 *
 *     ended -> unused for a minute, or another model needs the room -> what is not on disk is written
 *           -> the disk is looked at -> the memory goes (left_on_disk.h), until somebody asks for the model
 *
 * If a model needs room, ended models of its own owner go before those of other users, and models whose averages have stood still
 * longest go first. No more of them go than are needed, and none if all of them would not be enough. The host makes the new model's
 * memory when they have gone.
 *
 * Where nothing is kept on disk, a model makes room if nobody chose its name, and is gone for good: a drop-in without name=
 * makes one up, and never comes back to it.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/status.h"

struct file_order;
struct instant;
struct model;
struct service;

struct ended {
	bool is_over;     /* it has ended */
	uint64_t used_ms; /* when it ended, or when somebody last asked for it */
	uint64_t due_ms;  /* when its memory goes; 0: it stays */
	bool leaves;      /* its memory goes as soon as all of it is on disk */
	bool is_sought;   /* the host is looking whether its files are there */
	bool is_refused;  /* its training could not begin for want of memory */
};

/* Notes that somebody asks for the model. */
void ended_use(struct model *model, uint64_t now_ms);

/*
 * Has ended models give way until the model fits into all limits. If it never would, none gives way, and this returns what
 * service_fits does. After 0 the caller orders the model's memory: the order may have to wait until they have gone (service_order).
 */
int ended_make_room(struct service *service, struct model *model, const struct model *other, const struct model *replaced,
                    struct reason *reason);

/* Has ended models give back so many bytes, which the host lacks for a model's segments. False: they have less, and all stay. */
bool ended_give_back(struct service *service, struct model *model, uint64_t bytes);

/* Has a model leave memory as soon as it is on disk. Then requests that wait for the disk are handled again. False: it is in use. */
bool ended_leave(struct service *service, struct model *model);

/* Whether any model is about to go, to make room. */
bool ended_any_leaves(const struct service *service);

/*
 * There is no memory for a trainer's stages. If nothing was averaged yet, the trainer has nothing to go on with: the model gives back
 * what it has got as soon as no other trainer holds it.
 */
void ended_refuse(struct service *service, struct model *model, uint32_t rank);

/* Does what is due for a model that may have ended: notes that, has it written, or removes it. */
void ended_settle(struct service *service, const struct instant *now, struct model *model);

/* Goes on when the host has looked whether the files of a model that is about to go are there. */
void ended_looked(struct service *service, const struct instant *now, struct model *model, const struct file_order *order);

/*
 * Models that are on disk alone. Most of them have ended, under this daemon (eviction.h) or an earlier one: each is read when
 * somebody asks for it (from_checkpoints.h). Others could not be read, for want of room, or because of their files, or because they
 * are of another emad; then whoever asks is told why. No other model takes the name of one unless a trainer asks for that
 * (resume=never).
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "daemon/core/catalog/stored.h"
#include "daemon/core/model/owner.h"
#include "proto/wire/limits.h"
#include "proto/wire/status.h"

struct generation;
struct model;
struct service;

enum left_cause {
	LEFT_ENDED, /* nobody has asked for it */
	LEFT_NO_ROOM, /* a limit of the settings is reached */
	LEFT_NO_MEMORY,
	LEFT_FOREIGN, /* another emad has written it */
	LEFT_UNREAD,  /* it could not be read, and is tried again: nobody knows whose it is, or which average */
	LEFT_UNDECIDED, /* another average is trained under its name: one of the two has to go */
};

struct left_model {
	struct left_model *next;
	enum left_cause cause;
	bool wanted; /* somebody waits for it: it is read in this round, or in the next */
	bool sought; /* this round has looked for it */
	bool failed; /* this round could not read it */
	char name[MODEL_NAME_BYTES_MAX + 1];
	struct owner owner;
	uint64_t average_id; /* 0: not known */
	bool is_known;       /* `stored` is set */
	struct stored_model stored;
	struct reason why;
};

/* The note of the model with that name, or NULL. */
struct left_model *left_find(const struct service *service, const char *name);

/*
 * left_add notes a model of which only the name is known, and which has no note yet; left_end one whose newest version is on disk,
 * and which is about to leave memory. False: no memory.
 */
bool left_add(struct service *service, const char *name);
bool left_end(struct service *service, const struct model *model);

/*
 * A model is gone, and its name is free. If another average was given up for the model, and the model has written no checkpoint, the
 * other average is still on disk: this notes it.
 */
void left_return(struct service *service, const struct model *model);

/* Notes why a model stays on disk, in the place of an earlier reason. generation: NULL: it could not be read. False: no memory. */
bool left_note(struct service *service, const char *name, enum left_cause cause, const struct generation *generation,
               const char *why);

/* Notes a model's average that stays on disk while another one takes its name. If there is no memory, the next checkpoint does it. */
void left_keep(struct service *service, const struct model *model, const char *why);

/* Notes what the host has found of the model on disk. */
void left_describe(struct left_model *left, const struct stored_model *stored);

void left_forget(struct service *service, const char *name);
void left_finish(struct service *service);

/* The names of models that can be read, for people: "m1, m2, m3 and 871 more". "": there are none. */
void left_names(const struct service *service, char *text, size_t capacity);

/* 0 if no model of that name is on disk alone. Else an error, whose sentence says why it has not been read. */
int left_check(const struct service *service, const char *name, struct reason *reason);

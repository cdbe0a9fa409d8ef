/*
 * Which names are being loaded from disk (lifecycle/loader.h), and why others could not be.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <sys/queue.h>

#include "daemon/core/model/owner.h"
#include "proto/wire/limits.h"
#include "proto/wire/status.h"

struct service;

enum load_error {
	LOAD_OK,
	LOAD_NO_ROOM, /* a limit of the settings is reached */
	LOAD_NO_MEMORY,
	LOAD_FOREIGN,    /* another release has written it */
	LOAD_UNREADABLE, /* it is tried again */
	LOAD_CONFLICT,   /* another run is trained under its name: somebody has to choose */
};

enum load_state {
	LOAD_IDLE, /* it is not being loaded, and `error` says why */
	LOAD_QUEUED,
	LOAD_FINDING,    /* its manifest is being read */
	LOAD_ALLOCATING, /* its model waits for memory */
	LOAD_FILLING,    /* its averages are being read */
};

/* A name that is being loaded, or has failed to. It belongs to the catalog's entry for its base. */
struct load_note {
	LIST_ENTRY(load_note) link;
	char name[MODEL_NAME_BYTES_MAX + 1];
	enum load_state state;
	STAILQ_ENTRY(load_note) queue_link; /* while it is queued */
	struct load *load;                  /* owned by the loader, from LOAD_FINDING on */
	enum load_error error;              /* of this attempt or an earlier one */
	struct reason why;
	uint64_t run_id; /* of what is on disk; 0: not known, and neither is the owner */
	struct owner owner;
};

struct load_note *load_note_find(const struct service *service, const char *name);

/* Finds or creates the note of a name. NULL: out of memory. */
struct load_note *load_note_get(struct service *service, const char *name);

/* Notes why a name is not loaded. NULL: out of memory. */
struct load_note *load_note_error(struct service *service, const char *name, enum load_error error, const char *why);

/* Forgets why a name was not loaded. A load that is under way goes on. */
void load_note_forget(struct service *service, const char *name);

/* Whether the name is being loaded, or is in conflict. Nothing may be deleted under it then. */
bool load_note_is_open(const struct service *service, const char *name);

/* Whether anything under the base of a name is being read. */
bool load_note_is_reading(const struct service *service, const char *name);

/*
 * Which names are being loaded from disk (lifecycle/loader.h), and why others could not be.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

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

/* A name that is being loaded, or has failed to. */
struct load_note {
	struct load_note *next;
	char name[MODEL_NAME_BYTES_MAX + 1];
	enum load_error error;
	struct reason why;
	uint64_t run_id; /* of what is on disk; 0: not known, and neither is the owner */
	struct owner owner;
	bool is_wanted;  /* it is read in this round or the next */
	bool is_begun;   /* in this round */
	bool has_failed; /* in this round */
};

struct load_note *load_note_find(const struct service *service, const char *name);

/* Finds or creates the note of a name. NULL: out of memory. */
struct load_note *load_note_get(struct service *service, const char *name);

/* Notes why a name is not loaded. NULL: out of memory. */
struct load_note *load_note_error(struct service *service, const char *name, enum load_error error, const char *why);

void load_note_forget(struct service *service, const char *name);

/* Whether the name is being loaded, or is in conflict. Nothing may be deleted under it then. */
bool load_note_is_open(const struct service *service, const char *name);

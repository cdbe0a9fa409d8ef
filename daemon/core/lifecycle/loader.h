/*
 * Loads models from disk when somebody asks for them (lifecycle/reading.h), several at once. At the start the state directory is only
 * scanned for names.
 *
 * What cannot be read is tried again after 250 ms, 500 ms ... 60 s, and whenever somebody asks for it. Its name stays taken meanwhile,
 * so a run on disk is never replaced by accident. A daemon that lacks the memory even for the first scan must not go on.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/catalog/load_note.h"

struct instant;
struct model;
struct reading;
struct service;

struct loader {
	bool is_running;  /* a round is under way */
	bool is_scanning; /* and waits for its scan */
	bool has_names;   /* the round's scan has succeeded */
	bool retries;     /* the round also tries what has failed before */
	bool is_wanted;   /* a request has asked for a model */
	bool is_vacant;   /* the state directory has no "checkpoints": its file system may not be mounted yet */
	struct reason scan_error; /* "": the catalog has all names */
	uint32_t failure_count;   /* rounds since the last one that could read everything */
	uint64_t retry_ms;        /* when the next round begins */
	uint64_t patient_ms;      /* until when registrations wait for what cannot be read */
	int shortage;             /* of memory or of files: this round reads no more */
	int error;                /* that shortage in the first round: the daemon must end */
	struct reading *readings; /* owned */
};

/* The run that has a name on disk, and is not the one in memory. */
struct unloaded {
	bool exists;
	enum load_error error;
	uint64_t run_id;           /* 0: not known */
	const struct owner *owner; /* NULL: not known */
};

struct unloaded loader_unloaded(const struct service *service, const char *name);

/* Begins the first round. -ENOMEM. Without a state directory there is nothing to do. */
int loader_start(struct service *service, const struct instant *now);

/* Ends the readings that are over, and begins the next. */
void loader_advance(struct service *service, const struct instant *now);

/* Goes on when a model's memory is there, or cannot be had. lack: why not, or NULL. Does nothing unless the model is being loaded. */
void loader_memory_made(struct service *service, const struct instant *now, const struct model *model, const struct reason *lack);

/* Begins to load what requests have asked for. True: the requests that wait for the disk must be handled once more. */
bool loader_settle(struct service *service, const struct instant *now);

uint64_t loader_due_ms(const struct service *service);
void loader_tick(struct service *service, const struct instant *now);

/* Whether a registration must wait for what is on disk under a name that has no model in memory. is_first: it has not waited yet. */
bool loader_waits(struct service *service, const struct instant *now, const char *name, bool is_first);

/* The same for other requests: CALL_WAIT, or what loader_check returns. */
int loader_ask(struct service *service, const struct instant *now, const char *name, bool is_first, struct reason *reason);

/* 0 if no model of that name is on disk. Else an error that says why it is not loaded, or that nobody can know. */
int loader_check(const struct service *service, const char *name, struct reason *reason);

/* Whether anything under the base of a name is being read. */
bool loader_is_reading(const struct service *service, const char *name);

void loader_finish(struct service *service);

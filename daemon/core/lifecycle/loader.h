/*
 * Loads models from disk when somebody asks for them (lifecycle/load.h), several at once. At the start the state
 * directory is only scanned for names.
 *
 * What cannot be read is tried again after 250 ms, 500 ms ... 60 s, and whenever somebody asks for it. Its name stays
 * taken meanwhile, so a run on disk is never replaced by accident. A daemon that lacks the memory even for the first
 * scan must not go on.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/catalog/load_note.h"

struct instant;
struct model;
struct service;

enum scan_state {
	SCAN_NONE, /* there is no state directory, or the loader has not started */
	SCAN_RUNNING,
	SCAN_COMPLETE, /* the catalog has all names */
	SCAN_VACANT,   /* the state directory has no "checkpoints": its file system may not be mounted yet */
	SCAN_FAILED,
};

struct loader {
	enum scan_state scan;
	struct reason scan_error;       /* why the last scan that has ended failed; "": it did not */
	STAILQ_HEAD(, load_note) queue; /* names that wait for the scan, or for other loads */
	uint32_t load_count;            /* under way */
	uint32_t failure_count;         /* attempts since all could be read */
	uint64_t retry_ms;              /* when the next attempt begins; 0: nothing has failed */
	uint64_t patient_ms;            /* until when registrations wait for what cannot be read */
	int error;                      /* a shortage of memory or descriptors at the start: the daemon must end */
};

/* The run that has a name on disk, and is not the one in memory. */
struct unloaded {
	bool exists;
	enum load_error error;
	uint64_t run_id;           /* 0: not known */
	const struct owner *owner; /* NULL: not known */
};

struct unloaded loader_unloaded(const struct service *service, const char *name);

/* Begins the first scan. -ENOMEM. Without a state directory there is nothing to do. */
int loader_start(struct service *service, const struct instant *now);

/* Whether the first scan is under way, or the checkpoints of the adopted models are still being read. */
bool loader_is_starting(const struct service *service);

/* Continues the load of a model, if there is one. lack: why the model's memory cannot be had; NULL: it is there. */
void loader_memory_made(struct service *service, const struct instant *now, const struct model *model,
			const struct reason *lack);

uint64_t loader_due_ms(const struct service *service);
void loader_tick(struct service *service, const struct instant *now);

/* Whether a registration of a name that is not in memory must wait for the disk. is_first: it has not waited yet. */
bool loader_waits(struct service *service, const struct instant *now, const char *name, bool is_first);

/* The same for other requests: CALL_WAIT, or what loader_check returns. */
int loader_ask(struct service *service, const struct instant *now, const char *name, bool is_first,
	       struct reason *reason);

/* 0 if no model of that name is on disk. Else an error that says why it is not loaded, or that nobody can know. */
int loader_check(const struct service *service, const char *name, struct reason *reason);

void loader_finish(struct service *service);

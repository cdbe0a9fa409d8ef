/*
 * The catalog: what is under each name, in memory or not. It has one entry for each base name (inventory.h).
 *
 * A scan of the state directory gives the names of the directories. Each entry is then inspected by a job of its own, when a request
 * needs it or a few seconds after the scan. From then on every disk job reports what it has changed. The scan is repeated hourly, for
 * changes that others have made.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/catalog/claim_holder.h"
#include "daemon/core/catalog/disk_accounts.h"
#include "daemon/core/catalog/load_note.h"
#include "daemon/core/catalog/run_list.h"
#include "daemon/core/common/list.h"
#include "daemon/core/model/viewer.h"

struct instant;
struct model;
struct service;

enum { CATALOG_BUCKET_COUNT = 8192, CATALOG_SCAN_INTERVAL_MS = 3600000 };

struct catalog_entry {
	LIST_ENTRY(catalog_entry) link, bucket_link, queue_link;
	char name[MODEL_NAME_BYTES_MAX + 1];
	LIST_HEAD(, model) models;    /* in memory: the current run, its loaded versions, and those that come or go */
	LIST_HEAD(, load_note) notes; /* owned; of its names that are being loaded, or have failed to */
	struct inventory inventory;
	struct claim_holder holder; /* another daemon that had the name when this one last looked */
	bool is_due, is_queued, is_inspecting;
	bool has_failed_undo; /* it is not tried again unasked before the next scan */
	char *list_rows; /* owned; what `list` says of its models that are not in memory; NULL: out of date */
};

struct catalog {
	LIST_HEAD(, catalog_entry) entries; /* owned; newest first */
	LIST_HEAD(, catalog_entry) buckets[CATALOG_BUCKET_COUNT];
	LIST_HEAD(, catalog_entry) queue; /* to be inspected */
	struct disk_accounts accounts;    /* owned */
	bool has_scanned;            /* the start is over; never without a state directory */
	uint32_t inspecting_count;
	uint64_t inspect_ms;  /* when the queue is begun; 0: it has been */
	uint64_t patience_ms; /* until when `list` waits for the next inspection; 0: it does not wait */
	bool is_stalled;      /* `list` has ceased to wait */
	uint64_t scan_ms;     /* when the scan is repeated; 0: there has been none */
	uint64_t cleanup_ms;  /* when the limits are applied next (cleanup.h); 0: not before the next change */
	uint64_t wake_ms;     /* when requests that have yielded to others go on; 0: there are none */
	bool wakes;           /* requests that wait for the disk are to be handled again */
};

/* ---- what is under a name ---------------------------------------------------------------------------------------- */

struct catalog_entry *catalog_find(const struct service *service, const char *name);

/* The model of that name, also while its memory is being made, or NULL. */
struct model *service_find(const struct service *service, const char *name, size_t name_bytes);

/* The inventory of a name's base; empty if it has no entry. */
const struct inventory *catalog_inventory(const struct service *service, const char *name);

/* The directory from which a name would be loaded, or NULL. It also resolves the read-only names of archived runs. */
const struct stored_directory *catalog_directory(const struct service *service, const char *name);

/* The directory of the note by which the name's latest loads may still be undone (lifecycle/undo.h), or NULL. */
struct stored_directory *catalog_undo_note(const struct service *service, const char *name);

/* The runs of a name, as run_list_make gives them for the model in memory. -ENOMEM. */
int catalog_runs(const struct service *service, const char *name, struct run_list *ret_runs);

/* Whether a directory holds a version of a model that exists, in memory or on disk. Lists show only that model. */
bool catalog_is_version(const struct service *service, const struct stored_directory *directory);

/* The owner of the run or version that a name means, in memory or on disk. NULL: there is none, or it has not been read. */
const struct owner *catalog_owner(const struct service *service, const char *name);

/* Whether a viewer may know of a directory of checkpoints. Until its manifest has been read, it may be anybody's. */
bool catalog_shows(const struct viewer *viewer, const struct stored_directory *directory);

/* Sets a sentence and returns true if all checkpoints of a name have been quarantined. */
bool catalog_is_damaged(const struct service *service, const struct viewer *viewer, const char *name, struct reason *reason);

/* The models that are only on disk, for people: "m1, m2, m3 and 871 more". "": there are none. */
void catalog_names(const struct service *service, const struct viewer *viewer, char *text, size_t capacity);

/* ---- changes ----------------------------------------------------------------------------------------------------- */

/* Makes an entry for a name, so that catalog_add_model cannot fail. -ENOMEM. */
int catalog_reserve(struct service *service, const char *name);
void catalog_add_model(struct service *service, struct model *model);
void catalog_drop_model(struct service *service, struct model *model);

/* Takes the names that a scan has found. -ENOMEM. */
int catalog_take_scan(struct service *service, const struct instant *now, char *const *names, size_t count);

/* Takes the names of one base name's directories, and has all of them inspected. -ENOMEM. */
int catalog_take_listing(struct service *service, const struct instant *now, const char *name,
			 const struct inventory *listed);

/* The node of another daemon that writes under the name, or NULL. */
const char *catalog_holder(const struct service *service, const char *name);

/* Notes which other daemon has a name, if any. Without memory it is not noted. */
void catalog_note_holder(struct service *service, const char *name, const struct claim_holder *holder);

/* Takes the directories that a complete job has changed. Unless these are all of them, a scan follows soon. */
void catalog_update(struct service *service, const struct instant *now, struct inventory *directories,
                    bool is_inspection, bool is_complete);

/* Makes sure that a model which is about to leave memory is found on disk. -ENOMEM. */
int catalog_note_saved(struct service *service, const struct model *model);

/* Notes that the directory of a name has no checkpoint to load. */
void catalog_note_empty(struct service *service, const char *name);

/* A model of the name has come into memory, has left it, or has failed to load. */
void catalog_outdate(struct service *service, const char *name);

/* Has the requests that wait for the disk handled again: before the entry point returns, or after other requests had their turn. */
void catalog_wake(struct service *service);
void catalog_wake_later(struct service *service, const struct instant *now);

/* Has the limits applied in a few seconds, because a run was archived or has left memory. */
void cleanup_schedule(struct service *service, const struct instant *now);

/* Frees the entries that have no model and no directory. */
void catalog_prune(struct service *service);

void catalog_finish(struct service *service);

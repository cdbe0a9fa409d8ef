/*
 * The state that all parts of the core share. A part that changes a model does not call the model's other users: it marks the model as
 * changed, and service/service_changes.c has each of them look at it. Files outside daemon/core/ include service/service.h instead.
 */
#pragma once

#include "daemon/core/common/shares.h"
#include "daemon/core/host.h"
#include "daemon/core/model/model.h"
#include "daemon/core/model/viewer.h"
#include "proto/wire/counters.h"
#include "proto/wire/message.h"

/* The progress reports of a waiting request (requests/interim.h). */
struct request_progress {
	uint64_t call_id;
	uint64_t due_ms; /* of the next report; UINT64_MAX: the request takes none */
	uint64_t log_due_ms;
	uint64_t mark; /* how far the work was at the last report */
	uint64_t step; /* that a reader waits for */
	bool is_to_keep;
	bool is_of_rank_0; /* it comes from the trainer that gets a job's warnings */
	bool is_paused; /* a report has answered the request, which stays in the list until its client sends it again */
	char base[MODEL_NAME_BYTES_MAX + 1]; /* of its model's name; "": it is about all models */
};

/* A request that waits. */
struct waiting_request {
	TAILQ_ENTRY(waiting_request) link;
	const struct protocol *protocol;
	uint64_t model; /* id of the model that it waits for; 0: it waits for what is on disk */
	bool wants_profiles;   /* it waits for slots for other profiles, or may */
	uint64_t attach_epoch; /* of the registration whose stages it waits for; 0: for something else */
	uint64_t deadline_ms;
	uint64_t awaited;  /* as in struct call */
	bool awaits_claim; /* as in struct call */
	enum operation operation;
	struct exchange exchange;
	struct request_progress progress;
	struct share share; /* what it takes of the room for waiting requests */
	size_t capacity, header_bytes, body_bytes;
	uint8_t bytes[]; /* header, then body */
};

/* See requests/name_lock.h. */
struct name_lock {
	LIST_ENTRY(name_lock) link;
	char name[MODEL_NAME_BYTES_MAX + 1];
	char model[MODEL_NAME_BYTES_MAX + 1]; /* the name without "@loaded-ID" */
	struct owner owner;
	uint64_t client, peer;
};

/* See store/backlog.h. */
struct backlog {
	LIST_ENTRY(backlog) link;
	char model[MODEL_NAME_BYTES_MAX + 1];
	struct viewer viewer; /* whose runs its evaluator may score */
	uint64_t client, lease, peer;
	uint64_t every, until; /* as in struct emad_due, but with every 0 nothing is due */
	uint64_t first_step;   /* the versions from here on wait */
	struct due_version {
		uint64_t step, previous_step; /* of the version, and of the run's one before */
	} *due;                               /* owned; oldest first */
	uint64_t due_count, due_capacity;
};

enum { METRICS_BUCKET_COUNT = 12, MODEL_TABLE_SIZE = 4096, PEER_TABLE_SIZE = 16384 };

/* How long updates took: counted by upper bounds, the last without one. */
struct metrics_times {
	uint64_t counts[METRICS_BUCKET_COUNT + 1];
	uint64_t sum_us;
};

/* Which model a connection has asked for: when the connection ends, the daemon need not search the other models. */
struct peer_place {
	uint64_t peer;
	uint64_t model; /* id; 0: none yet; UINT64_MAX: several */
};

/* See lifecycle/claims.h. */
struct claims {
	LIST_HEAD(, name_claim) names; /* owned */
	uint64_t tick_ms;
	uint64_t surveyed_ms; /* when the claims of other daemons were last asked for */
	uint64_t rescan_ms;   /* from when `list` scans the state directory again */
	uint32_t surveying_count;
	bool has_ticked, has_waiters;
};

struct service {
	struct host host;
	struct settings settings;
	struct service_facts facts;
	struct disk_facts disk; /* as the latest write has found it */
	struct counters counters;
	struct shares shares;
	struct metrics_times update_times;
	struct unpacked *unpacked; /* owned */
	LIST_HEAD(, model) models; /* owned; newest first */
	LIST_HEAD(, model) by_id[MODEL_TABLE_SIZE]; /* a hash table of them; the catalog finds them by name */
	struct peer_place peers[PEER_TABLE_SIZE]; /* by the peer's number; a peer is left out if another has its place */
	struct model *due_first;   /* the first model in the heap of due.h */
	uint64_t asked_model;      /* id of the model that the latest request was about */
	STAILQ_HEAD(, model) changed;          /* to be looked at before the entry point returns, in this order */
	TAILQ_HEAD(, waiting_request) waiting; /* owned; oldest first */
	struct waiting_request *waiting_spare; /* owned; so that waiting for pushes in turn allocates nothing */
	uint64_t waiting_due_ms; /* the earliest deadline of a waiting request, or earlier; service_tick makes it exact */
	uint64_t trainer_waited_ms; /* when a trainer was last seen waiting for an update; 0: not of late */
	uint64_t instance; /* random */
	uint64_t model_id_next;
	uint64_t epoch_next;
	uint64_t epoch_first; /* of this daemon; earlier ones may have handed out more epochs than is known */
	uint64_t awaited_due_ms; /* until when trainers and readers of an earlier daemon may come back; 0: none is awaited */
	uint64_t asks;        /* requests that wait for the disk, numbered from 1 */
	LIST_HEAD(, segment_order) orders_late; /* owned; they wait until idle models are evicted (eviction.h) */
	LIST_HEAD(, store_job) jobs; /* owned; those that the host has, and complete ones whose requests still wait */
	uint32_t verifying_count; /* checkpoints that are looked for after service_disk_changed */
	struct claims claims;
	struct catalog *catalog; /* owned */
	LIST_HEAD(, undo_hold) undo_holds; /* owned (lifecycle/undo.h) */
	LIST_HEAD(, name_lock) name_locks; /* owned (requests/name_lock.h) */
	LIST_HEAD(, backlog) backlogs;     /* owned (store/backlog.h) */
	struct loader *loader;   /* owned */
	LIST_HEAD(, remote_lease) remote_leases; /* owned */
	uint64_t remote_leases_due_ms; /* when to look whether a lease has ended */
	uint64_t away_due_ms; /* when the next remote trainer that is not heard of is given up, or earlier; 0: never */
	uint64_t remote_lease_next; /* number of the next lease */
	uint64_t preempted_until_ms; /* a batch system has announced the job's end: a trainer that closes by then has not finished */
	bool stopping;
	bool lingers; /* while stopping: steps that some ranks have pushed may still be completed */
	uint64_t linger_due_ms;
};

/* The model with that id, or NULL. */
struct model *service_model(const struct service *service, uint64_t id);

/* Notes that a peer has asked for something of a model. */
void service_peer_asks(struct service *service, uint64_t peer, uint64_t model);

/* Forgets a peer that has gone. Returns whether it had asked for one model at most; *ret_model is that model, or NULL. */
bool service_peer_forget(struct service *service, uint64_t peer, struct model **ret_model);

/* An earlier daemon has handed out that epoch, and perhaps later ones: this daemon goes on far above it. */
void service_epochs_pass(struct service *service, uint64_t epoch);

/* Something changed in the model: look at it again before the entry point returns. */
void service_mark_changed(struct service *service, struct model *model);

/* Takes the next changed model out of the list, or returns NULL. A model that changes again comes after all others. */
struct model *service_next_changed(struct service *service);

/* Whether a request waits that has that number in `awaited`. */
bool service_awaited(const struct service *service, uint64_t awaited);

/* Tells the host of an event that has no kind of its own. model: NULL: it is about none. code: an error's, or 0. */
void service_event(const struct service *service, enum event_severity severity, const char *model, int code,
                   const char *format, ...) __attribute__((format(printf, 5, 6)));

/* Tells of an event with all that is known: about's text and origin are filled in here. */
void service_event_about(const struct service *service, const struct event *about, const char *format, ...)
	__attribute__((format(printf, 3, 4)));

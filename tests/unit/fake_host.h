/*
 * A host for the service in one thread: memory from the heap, a clock that only the test moves, segments and updates
 * that are made when the test says so (or at once, when it is `prompt`), and replies that have been through the bytes.
 *
 * Nothing here calls malloc while the service runs, so that a failing heap fails the service and not its surroundings.
 */
#pragma once

#include "daemon/core/service/service.h"
#include "daemon/core/store/job.h"
#include "proto/wire/message.h"
#include "tests/unit/fake_memory.h"

enum {
	FAKE_WAITING_MAX = 64,
	FAKE_KEPT_COUNT_MAX = 2048,
	FAKE_REPLY_COUNT = 128, /* of the latest requests */
	FAKE_HEADER_BYTES_MAX = 4096,
};

struct fake_reply {
	uint64_t number; /* of the request that it answers; 0: none yet */
	size_t header_bytes;
	uint8_t header[FAKE_HEADER_BYTES_MAX];
	char *body; /* owned; NUL-terminated; NULL for none */
	size_t body_bytes;
	int fd;     /* -1: none */
	struct reply reply;
	char error[512], refusal[512], outcome[24], report[2048];
};

struct fake_host {
	struct service *service;
	struct settings settings;
	struct instant now;
	bool keeps;                       /* segments that the service drops stay mapped until the end, for readers */
	uint64_t kept_count;
	uint64_t held_count;              /* mappings that the service holds beside its own */
	bool was_held[FAKE_SEGMENT_COUNT_MAX]; /* which segments the service has held so: they stay mapped, too */
	uint8_t *kept[FAKE_KEPT_COUNT_MAX]; /* owned */
	bool crashing;                    /* the daemon is dead: its segments stay, whatever it drops */
	bool prompt;                      /* segments are made and updates done before a call below returns */
	int memory_status;                /* the status of segment orders */
	uint64_t memory_room;             /* bytes of memory that it has for segments; 0: any */
	uint64_t first_step_bytes;        /* what the latest segment order says of the first step */
	bool holds_files;                 /* files are written when the test says so, even if the host is prompt */
	int file_status;                  /* not 0: disk jobs fail with it */
	void (*file_do)(struct store_job *job); /* runs the disk jobs that do not fail; NULL: nothing is done */
	const char *state_dir;            /* NULL: the service has none */
	const char *segments_dir;         /* NULL: segments are sealed */
	int64_t uid, daemon_uid;          /* the user of further peers, and that of the service */
	struct service_facts facts;
	uint64_t order_count, apply_count, file_count; /* how many wait */
	struct segment_order *orders[FAKE_WAITING_MAX];
	struct apply *applies[FAKE_WAITING_MAX];
	struct store_job *files[FAKE_WAITING_MAX];
	struct fake_segment *segments;         /* the arena's, or segments_own; fd is 2 * index, fd_read_only one more */
	struct fake_segment segments_own[FAKE_SEGMENT_COUNT_MAX];
	struct fake_arena *arena; /* NULL: segments are from the heap */
	uint64_t segment_count, segment_bytes;                /* how many are there, and their bytes without holes */
	struct fake_reply replies[FAKE_REPLY_COUNT];
	uint32_t refused; /* classes of requests that further peers may not make */
	struct unpacked *unpacked;
	uint64_t request_count;
	uint64_t random;
	uint64_t clients; /* how many trainers there were */
	uint8_t **manifests; /* owned, as are their bytes: those of all trainers */
	size_t manifest_count;
	bool remote; /* further peers come over tcp, */
	const char *token; /* with the token of that name; NULL: with none */
	char identified[PEER_NAME_BYTES_MAX + 1]; /* the name of the latest token that was shown */
	uint64_t web_reply_count;                 /* HTTP requests that were answered after they had waited */
	uint64_t withdraw_count; /* times that receiving was ended */
	uint64_t event_count, complaint_count; /* complaints are errors and warnings */
	uint64_t damage_count;   /* events of damaged data */
	char damage[768];        /* the latest such event's text */
	char event[768]; /* the latest event's text, and the rest of it */
	enum event_kind event_kind;
	uint64_t event_step;
	int64_t event_pid;
};

/* Sets limits that are wide: 1 GiB, 3 slots, 2 stages, leases of 30 s. A test may change them before fake_host_start. */
void fake_host_init(struct fake_host *host);
void fake_host_start(struct fake_host *host);

/* Starts another service in the place of this one, as after a daemon's end; what waits is forgotten. */
void fake_host_restart(struct fake_host *host);

/*
 * The daemon dies where it stands, and another one adopts its segments: nothing that was under way or waited is there
 * any more. Returns what service_recover_memory does; where that is an error the new daemon is dead, too.
 */
int fake_host_crash(struct fake_host *host);

/* Destroys the service and asserts that every segment was given back. */
void fake_host_finish(struct fake_host *host);

/*
 * Sends a request from a peer's connection; returns its number. Asserts nothing and allocates nothing. A `remove` or `rollback`
 * that names no client is sent as the connected trainer's, since others are refused while it trains.
 */
uint64_t fake_host_ask(struct fake_host *host, uint64_t peer, const struct request *request, const void *body,
                       size_t body_bytes);

/* The answer to a request, NULL while it waits. */
const struct fake_reply *fake_host_answer(struct fake_host *host, uint64_t number);

/* The answer, asserting its status. */
const struct fake_reply *fake_host_expect(struct fake_host *host, uint64_t number, int status);

/* Makes the oldest segment order, does the oldest update, or runs the oldest disk job. */
void fake_host_make(struct fake_host *host);
void fake_host_apply(struct fake_host *host);
void fake_host_write(struct fake_host *host);

/* Does all orders and updates, until nothing waits. */
void fake_host_settle(struct fake_host *host);

/* Moves all clocks alike, and tells nobody. */
void fake_host_pass(struct fake_host *host, uint64_t milliseconds);

/* Moves all clocks, and calls service_tick as often as the service wants. Asserts that it does not want it for ever. */
void fake_host_wait(struct fake_host *host, uint64_t milliseconds);

void fake_host_gone(struct fake_host *host, uint64_t peer);

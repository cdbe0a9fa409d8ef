/*
 * What the core asks of the world outside: one table of functions, filled in by the composition root (host.c), or by
 * a test with memory from malloc and a clock of its own.
 *
 * No function of the table blocks, and none calls back into the core before it returns. What takes time comes back
 * later by service_memory_made, service_applied and service_job_done.
 */
#pragma once

#include <stddef.h>
#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/average/apply.h"
#include "daemon/core/common/event.h"
#include "daemon/core/common/work.h"
#include "daemon/core/peer.h"
#include "proto/wire/limits.h"
#include "proto/wire/message.h"
#include "proto/wire/status.h"

/* A segment of shared memory, mapped and zero at first. The next daemon finds a kept segment by its identity. */
struct memory {
	uint8_t *base; /* NULL: none */
	uint64_t bytes;
	/*
	 * A part in whole pages that has no memory, and that nobody touches. If an earlier daemon made the segment, the host
	 * knows only how large the hole is.
	 */
	uint64_t hole_offset, hole_bytes;
	uint64_t segment; /* random identity, chosen by the core with the order */
	int fd;           /* read-write */
	int fd_read_only; /* -1: nobody else reads the segment */
};

enum order_kind {
	ORDER_MODEL,         /* the head and the slots of a new model */
	ORDER_STAGES,        /* the stages of one rank */
	ORDER_PROFILE_SLOTS, /* slots for other profiles, for a model that has slots */
	ORDER_ROLLBACK_SLOT, /* a slot for a checkpoint that has other profiles than the model */
	ORDER_EXTRA_SLOT,    /* one more slot like the model's others */
	ORDER_FILL,          /* memory[0] exists, and the part that this order calls its hole gets memory */
};

/* Memory that the core wants. Owned by the core; lent to the host until service_memory_made. */
struct segment_order {
	enum order_kind kind;
	uint64_t model; /* the model's id */
	uint64_t epoch; /* of the registration that the stages are for; for an extra slot, the identity of slot 0 */
	uint32_t rank;  /* of the stages, or the index of an extra slot */
	uint32_t count;
	struct memory memory[SLOT_COUNT_MAX + 1]; /* the core gives bytes and segment, the host makes the rest */
	char label[64];                           /* for /proc/PID/maps */
	int status;                               /* 0: all segments were made; else none was */
	uint64_t first_step_bytes; /* what the trainer needs besides, in the same control group, for its first step */
	bool is_optional;          /* it is refused unless a quarter of the memory stays available */
	uint64_t lacking_bytes;                   /* with STATUS_EMEMORY: how much more memory would have been enough */
	struct reason reason;                     /* with status 0: why the next daemon will not find the segments */
	LIST_ENTRY(segment_order) link;           /* while it waits for evictions */
	struct work work;           /* the host's */
	size_t pieces_bytes;        /* of a stage: its rank's pieces, for the next daemon */
	uint8_t pieces[];
};

struct store_job;
struct web_request;

/* The time, taken once per event of the loop. */
struct instant {
	uint64_t monotonic_ms;
	uint64_t monotonic_us; /* of the same clock, to measure how long something takes */
	uint64_t wall_us;      /* since 1970; somebody may set this clock forward and back */
};

/* What goes along with a reply. */
struct attachment {
	const void *body; /* copied before the call returns */
	size_t body_bytes;
	int fd; /* -1: none; not closed */
};

/* What the daemon's own process uses. */
struct process_facts {
	uint64_t cpu_us;
	uint64_t resident_bytes, virtual_bytes;
	uint64_t open_file_count, open_file_count_max;
	uint64_t thread_count;
};

/* The file system of the state directory. */
struct disk_facts {
	uint64_t size_bytes; /* 0: nothing is known */
	uint64_t free_bytes;
};

/* What the daemon says about itself. Borrowed for the service's life. */
struct service_facts {
	const char *agent; /* "emad " and its version */
	const char *runtime_dir;
	const char *log; /* where the log goes: a file's path, "journal" or "standard error"; NULL: not known */
	const char *state_dir; /* NULL or "": nothing is kept on disk */
	const char *segments_dir; /* where segments are files, whose size cannot be sealed; NULL or "": they are sealed */
	const char *http_listen;  /* where HTTP is served in fact, with blanks between the addresses and paths */
	const char *unreachable;  /* why other hosts do not reach this daemon where they should; NULL or "": they do */
	const char *state_dir_volatile; /* "tmpfs" or "container": the state directory is deleted with that; NULL: it persists */
	const char *former_state_dir;   /* has runs from before state-dir= was set or changed; NULL: there is none */
	bool ignores_empty_state_dir;   /* see struct config */
	bool shares_state;        /* other daemons may write to the state directory too */
	bool has_file_server;     /* the state directory is on a network file system, whose server may pause */
	bool is_personal;         /* a per-user daemon whose sockets and runs no other user of the host can reach */
	int64_t uid;              /* the daemon's own */
	uint64_t pid;
	uint64_t worker_count;
	uint64_t started_ms; /* monotonic */
	uint64_t started_us; /* since 1970; it does not change, so that a program that watches it sees restarts alone */
};

struct host {
	void *context;
	/* Makes the segments of an order in the background. */
	void (*memory_make)(void *context, struct segment_order *order);
	/* How far the order is that is being fulfilled. False: there is none. NULL: the host cannot tell. */
	bool (*memory_progress)(void *context, uint64_t *ret_done_bytes, uint64_t *ret_total_bytes);
	/* Gives back in the background the memory that a segment has in its hole. */
	void (*memory_hollow)(void *context, const struct memory *memory);
	/* Unmaps and closes in the background; the fields of memory are cleared at once. */
	void (*memory_drop)(void *context, struct memory *memory);
	/* Maps a segment once more, to be read; it stays until memory_release, also if the model drops it meanwhile. -errno. */
	int (*memory_hold)(void *context, const struct memory *memory, struct memory *ret_held);
	/* Also closes a descriptor without a mapping, in the background. */
	void (*memory_release)(void *context, struct memory *held);
	/* Ends whatever is being received into these bytes: after this call nothing is written there any more. */
	void (*withdraw)(void *context, const uint8_t *base, uint64_t bytes);
	/* Runs a disk job in the background (store/job.h). */
	void (*store_submit)(void *context, struct store_job *job);
	/* Sends a reply, or drops it when the peer is gone. */
	void (*reply)(void *context, const struct exchange *exchange, const struct reply *reply,
	              const struct attachment *attachment);
	/* Sends the answer of an HTTP request that has waited (http/web.h). False: it is a download that cannot be
	 * sent. */
	bool (*web_reply)(void *context, const struct web_request *request);
	/* A remote peer has shown the token of this name, and the host finds out again what the peer is let into. */
	void (*identify)(void *context, uint64_t peer, const char *name);
	/* Gives the blocks of an update to the workers. */
	void (*apply_start)(void *context, struct apply *apply);
	/* A random number that is not 0. */
	uint64_t (*random)(void *context);
	void (*event)(void *context, const struct event *event);
	/* False: the facts are not known. */
	bool (*process_read)(void *context, struct process_facts *ret_facts);
	/* Measures the state directory's file system, if that cannot block. Otherwise it leaves `facts` alone. May be NULL. */
	void (*disk_read)(void *context, struct disk_facts *facts);
};

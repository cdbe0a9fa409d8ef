/*
 * What the core asks of the world outside: one table of functions, filled in by the composition root (host.c), or by
 * a test with memory from malloc and a clock of its own.
 *
 * No function of the table blocks, and none calls back into the core before it returns. What takes time comes back
 * later by service_memory_made, service_applied and service_file_written.
 */
#pragma once

#include <stddef.h>
#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/average/apply.h"
#include "daemon/core/common/event.h"
#include "daemon/core/model/update/seen.h"
#include "daemon/core/peer.h"
#include "daemon/core/store/listing.h"
#include "proto/format/generation.h"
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

/* Memory that the core wants. Owned by the core; lent to the host until service_memory_made. */
struct segment_order {
	uint64_t model; /* the model's id */
	uint64_t epoch; /* of the registration that a stage is for; 0: head and slots */
	bool for_profile_change;    /* slots of a new geometry, for a model that has slots */
	bool for_rollback;  /* a slot for a version from disk that has other profiles than the model */
	bool fills;     /* memory[0] exists, and the part that this order calls its hole gets memory */
	uint32_t rank;
	uint32_t count;
	struct memory memory[SLOT_COUNT_MAX + 1]; /* the core gives bytes and segment, the host makes the rest */
	char label[64];                           /* for /proc/PID/maps */
	int status;                               /* 0: all segments were made; else none was */
	uint64_t first_step_bytes; /* what the trainer needs besides, in the same control group, for its first step */
	uint64_t lacking_bytes;                   /* with STATUS_EMEMORY: how much more memory would have been enough */
	struct reason reason;                     /* with status 0: why the next daemon will not find the segments */
	struct segment_order *next; /* the host's */
	size_t pieces_bytes;        /* of a stage: its rank's pieces, for the next daemon */
	uint8_t pieces[];
};

enum { FILE_DIRECTORY_BYTES_MAX = 32 + MODEL_NAME_BYTES_MAX + PROFILE_NAME_BYTES_MAX };

/* What the host is asked to do in the state directory. */
enum file_work {
	FILE_ARCHIVE,       /* write averages under their step (archive.h) */
	FILE_CHECKPOINT, /* write a generation (checkpoint.h) */
	FILE_FACTS,      /* write the manifest of a generation anew; its averages stay */
	FILE_MODELS,     /* which models have generations (from_checkpoints.h) */
	FILE_FILL,       /* read the averages of a generation */
	FILE_BAD,        /* set a generation aside */
	FILE_DISCARD,    /* remove a directory of generations */
	FILE_SEEK,       /* read the manifest of a generation, to recover it (reading.h) or to go back to it (rollback.h) */
	FILE_UNARCHIVE,       /* set aside the archived averages of later steps (archive.h) */
	FILE_LIST,       /* what there is of a model (disk_query.h) */
	FILE_MARK,       /* mark a generation as one that stays, or take the mark away (disk_query.h) */
	FILE_LOOK,       /* whether a generation is there, and has all its files (eviction.h) */
	FILE_STOCK,      /* what there is of all models (stock.h) */
	FILE_RETURN,     /* exchange a model's generations with those that were set aside last (disk_query.h) */
	FILE_RECOGNIZE,  /* whether the average that was set aside last has taken certain weights (disk_query.h) */
};

/* One file that the core wants written or read. */
struct file_item {
	char profile[PROFILE_NAME_BYTES_MAX + 1];
	char directory[FILE_DIRECTORY_BYTES_MAX]; /* below the state directory: "snapshots/run42/net/ema" */
	const uint8_t *bytes;                     /* pinned by the core until service_file_written */
	uint8_t *target;      /* FILE_FILL: where the bytes go */
	uint64_t byte_count;
	uint64_t checksum;   /* FILE_CHECKPOINT: result; FILE_FACTS: as it was written; FILE_FILL: as it must be */
	bool starts;         /* the directory holds another average, which goes aside */
	uint64_t interval;   /* how the directory is thinned: see retention.h */
	uint64_t keep_count;
	uint64_t step_left;  /* FILE_UNARCHIVE: result: the newest step that is left; UINT64_MAX: none is */
	int status;          /* 0: it is on disk, even if there is a sentence about the files beside it */
	struct reason reason;
};

/*
 * FILE_ARCHIVE writes the files of one version, called by its step. Files of later steps in the same directories belong to a
 * training that went back: they go aside. FILE_UNARCHIVE does that alone.
 *
 * FILE_LIST looks at a model's generations and at the directories of the items. All other orders but FILE_MODELS are about one
 * generation of a model.
 *
 * FILE_SEEK reads the newest generation of the directory that is older than `generation`, and not later than `step`. If there
 * is none, text is NULL, and the sentence says which steps there are. Without `model` the directory was found on disk before,
 * and the order fails if "checkpoints" itself is gone. Generations that FILE_SEEK and FILE_FILL find damaged (STATUS_ECORRUPT)
 * have been set aside when the order comes back. FILE_MARK finds the newest generation of exactly `step`.
 *
 * If generations of another average lie in the place, and nobody has decided that they go (average_id.h), everything stays as
 * it is, and orders to write there come back with STATUS_EEXISTS.
 *
 * FILE_RETURN brings the average's scored versions back, too, and says which generation is then the newest in place.
 * STATUS_ENOVERSION: nothing was set aside.
 *
 * FILE_RECOGNIZE looks into the manifest of the average that FILE_RETURN would bring back, once the order's average has a checkpoint.
 * `generation` is then its newest one, and `step` that of the snapshot with these weights.
 *
 * FILE_DISCARD leaves what somebody has marked. Its items name the profiles whose archived averages go as well. With `all`,
 * what was set aside of the model goes, too, and whatever is left is set aside, so that the name is free.
 *
 * Owned by the core; lent to the host until service_file_written.
 */
struct file_order {
	enum file_work work;
	uint64_t model; /* the model's id; 0: none */
	uint64_t step;
	uint64_t wall_us; /* names what goes aside */
	char directory[LISTED_NAME_BYTES]; /* of the model, below "checkpoints" */
	struct generation_name generation;
	bool is_former;      /* FILE_CHECKPOINT: a later generation of the same average is there, and stays */
	bool unnamed;        /* FILE_CHECKPOINT: nobody has named the model, so what would be set aside is removed */
	bool all;            /* FILE_DISCARD: everything of the model */
	bool remains;        /* FILE_DISCARD: result: something is still there under the name */
	uint32_t gone_count; /* FILE_CHECKPOINT: result: how many averages of the model that had been set aside were removed */
	uint64_t average_id; /* the model's, for all orders that write or set aside; FILE_DISCARD: 0 for any */
	bool starts;         /* the average has no generation on disk yet; FILE_CHECKPOINT: what the directory holds goes aside */
	bool vacant;         /* FILE_MODELS: result: the state directory holds no "checkpoints", or is not there */
	bool founds;         /* FILE_CHECKPOINT: the state directory has held nothing yet, and may have to be made */
	uint64_t keep_count; /* FILE_CHECKPOINT: how many of the newest generations stay */
	uint64_t keep_steps; /* the first generation at or after each multiple of so many steps stays too; 0: none */
	bool marks;          /* FILE_MARK: true sets the mark, false takes it away */
	uint64_t weights;    /* FILE_RECOGNIZE: their sum */
	enum seen_result recognized; /* FILE_RECOGNIZE: result */
	uint64_t ask;        /* number of the request that waits for the order; 0: none does */
	struct listing *listing; /* owned; FILE_LIST: result */
	struct listed_directory *directories; /* owned; FILE_STOCK: result */
	size_t directory_count;
	char *text;          /* owned; the manifest: FILE_CHECKPOINT, FILE_FACTS: without its end; FILE_SEEK: result */
	size_t text_bytes;
	char **names;        /* owned, and each; FILE_MODELS: result: directories below "checkpoints", sorted */
	size_t name_count;
	_Atomic uint64_t written_bytes; /* FILE_CHECKPOINT: of all items so far; the host's, and anybody may read it */
	int status;          /* of the whole order; 0: done, even if there is a sentence */
	struct reason reason;
	uint32_t count;
	struct file_item items[PROFILE_COUNT_MAX];
	struct file_order *next; /* the host's */
};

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

struct host {
	void *context;
	/* Makes the segments of an order in the background. */
	void (*memory_make)(void *context, struct segment_order *order);
	/* Gives back in the background the memory that a segment has in its hole. */
	void (*memory_hollow)(void *context, const struct memory *memory);
	/* Unmaps and closes in the background; the fields of memory are cleared at once. */
	void (*memory_drop)(void *context, struct memory *memory);
	/* Maps a segment once more, to be read; it stays until memory_release, also if the model drops it meanwhile. -errno. */
	int (*memory_hold)(void *context, const struct memory *memory, struct memory *ret_held);
	void (*memory_release)(void *context, struct memory *held);
	/* Ends whatever is being received into these bytes: after this call nothing is written there any more. */
	void (*withdraw)(void *context, const uint8_t *base, uint64_t bytes);
	/* Writes files in the background. */
	void (*file_write)(void *context, struct file_order *order);
	/* Sends a reply, or drops it when the peer is gone. */
	void (*reply)(void *context, const struct exchange *exchange, const struct reply *reply,
	              const struct attachment *attachment);
	/* A remote peer has shown the token of this name, and the host finds out again what the peer is let into. */
	void (*identify)(void *context, uint64_t peer, const char *name);
	/* Gives the blocks of an update to the workers. */
	void (*apply_start)(void *context, struct apply *apply);
	/* A random number that is not 0. */
	uint64_t (*random)(void *context);
	void (*event)(void *context, const struct event *event);
	/* False: the facts are not known. */
	bool (*process_read)(void *context, struct process_facts *ret_facts);
};

/*
 * Settings: the limits that an operator may set, as the core sees them. A part of the configuration (config.h).
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/config/model_defaults.h"

struct settings {
	uint64_t memory_bytes_max;  /* of all segments together */
	uint64_t model_count_max;
	uint64_t owner_memory_bytes_max; /* of the models of one user; 0: no such limit, like the next */
	uint64_t owner_model_count_max;
	uint64_t owner_disk_bytes_max; /* of the stored runs of one user; 0: no such limit */
	uint64_t segment_count_max; /* of all models together */
	uint64_t connection_count_max; /* to each of the two sockets */
	uint64_t open_file_count_max; /* if open files limit segments or connections below what is set; else 0 */
	uint64_t slot_count;        /* versions kept per model: 2..SLOT_COUNT_MAX; 0: three, and extra ones (growth.h) */
	uint64_t stage_count;       /* snapshots in flight per rank: 1..STAGE_COUNT_MAX */
	bool grows;                 /* a model gets most slots and stages when it needs them (growth.h); else all at once */
	uint64_t lease_min_ms;      /* how long a view may hold back updates */
	uint64_t wait_max_ms;       /* longest wait that a request may ask for */
	uint64_t waiting_count_max;  /* requests that wait at once */
	uint64_t waiting_bytes_max;  /* memory of all waiting requests together */
	uint64_t body_bytes_max;    /* of a message, as told to clients */
	uint64_t keepalive_ms;      /* remote trainers and readers of whom nothing is heard for so long are given up */
	const struct tokens *tokens; /* borrowed until the next service_reconfigure; NULL: none */
	const struct defaults *defaults; /* borrowed until the next service_reconfigure */
	uint32_t default_count;
	uint64_t checkpoint_interval_ms; /* from one checkpoint to the next; 0: not by time */
	uint64_t checkpoint_updates;     /* from one checkpoint to the next; 0: not by updates */
	uint64_t checkpoint_keep_count;  /* generations kept */
	uint64_t checkpoint_keep_steps;  /* the first generation at or after each multiple of so many steps stays, too; 0: none does */
	uint64_t keep_free_count;        /* versions of a model for which its writes leave room on the disk */
	uint64_t unnamed_bytes_max, unnamed_age_ms; /* of averages on disk that nobody has named; 0: no limit */
	uint64_t ended_bytes_max, ended_age_ms;     /* of all averages on disk that have no trainer; 0: no limit */
};

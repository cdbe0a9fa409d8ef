/*
 * The EMA of a training loop: a client, a trainer and a count of updates, built on the other calls of emad.h.
 *
 * handle.c opens and closes it, start.c starts or resumes its run, update.c pushes and warns, and read.c reads, saves
 * and scores. Like the public calls, every function of this directory leaves its failure in emad_error().
 */
#pragma once

#include "client/ema/shards.h"
#include "proto/wire/limits.h"

#define EMA_PROFILE "ema"

enum {
	EMA_RANKS_WARNING_MS = 10000,
	EMA_NEWS_MS = 500, /* between two looks for a warning during a long wait */
	/* Behind the text of a record's lineage: `missed` as it was saved, in 8 bytes. Older records lack it. */
	EMA_RECORD_MISSED_AT = 470,
	/* The byte after those is 1 if all of these steps were skipped on purpose. */
	EMA_RECORD_SKIPPED_AT = 478,
};

/* Belongs to one thread at a time. */
struct emad_ema {
	char name[MODEL_NAME_BYTES_MAX + 1];
	uint32_t rank, world;
	int patience_ms; /* for an answer of the daemon, and for the name */
	int ranks_ms;    /* for other ranks */
	struct shards shards;
	bool holds_undo;
	struct emad_client *client;   /* owned */
	struct emad_trainer *trainer; /* owned */

	uint64_t step;             /* calls of emad_ema_update since the run began */
	uint64_t due_step;         /* the latest of them without EMAD_EMA_SKIP */
	struct emad_score read;    /* the version that was read since the last update; its `version` is 0 for none */
	uint64_t pushed_instance;  /* the daemon process at the time of the last update */
	uint64_t flushed_instance; /* the same, for the last update that is known to be decided */

	emad_warn *warn; /* NULL: stderr */
	void *context;
	uint64_t failure_count, refusal_count; /* since the EMA was last read with its latest update */
	struct {
		uint64_t refused_count, restart_count, lost_count;
		char warning[512];
	} seen; /* of the trainer, so that only changes are reported */
};

/* Whether a record stands for a checkpoint that was written although emad_ema_save had failed. */
static inline bool ema_record_lacks_values(const struct emad_ema_record *record)
{
	return record->missed == record->step && !record->lineage[0];
}

/* Registers the trainer, and gives the EMA the values in shards.pushed. record NULL: a new run. */
int ema_start(struct emad_ema *ema, const char *profile, const struct emad_ema_record *record);

/* 0, EMAD_EARGUMENT, EMAD_EFORKED. */
int ema_check(const struct emad_ema *ema);

/* Waits until all updates are averaged or refused. The EMA then stays as it is: its next version needs this rank. */
int ema_flush(struct emad_ema *ema);

/* As outage_waits, for a read or a write that a restart has made fail. */
bool ema_outage_waits(const struct emad_ema *ema, struct emad_outage *outage, int code);

__attribute__((format(printf, 2, 3))) void ema_warn(const struct emad_ema *ema, const char *format, ...);

/* Warns if the EMA, which is at that step, lacks the latest updates. */
void ema_warn_missed(struct emad_ema *ema, uint64_t step);

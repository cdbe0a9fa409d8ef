/*
 * Which versions of a run have been read. Whoever saves an EMA reads it first, so a saved EMA that names no run is in
 * this run's past if it is one of these. If it is not, the job may have been on other hosts, and have abandoned any of
 * this host's steps there.
 *
 * A crash loses the steps after the newest checkpoint, but not this record of them (lifecycle/read_notes.h).
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct geometry;
struct model;

enum {
	READ_COUNT_MAX = 512,
	READ_SUM_COUNT = 3, /* the values as float32, and rounded to float16 and to bfloat16 */
};

struct read_version {
	uint64_t step;
	uint32_t weights;              /* the snapshot's short sum (seen.h); 0: not known */
	uint32_t sums[READ_SUM_COUNT]; /* of a sample of the values */
	/* Of the first values of the tensors that reads_is_witness names. Ranks of any sharding can compute these. */
	uint32_t first_sums[READ_SUM_COUNT];
	uint32_t reserved;
};

/* These bytes are stored as they are, up to `count`. */
struct read_record {
	uint64_t run_id; /* under which the record was stored */
	uint64_t count;
	struct read_version versions[READ_COUNT_MAX];
};

struct reads {
	struct read_record record;
	bool is_unwritten;
	bool is_unfetched;      /* the memory was adopted, and the reads before that are only on disk */
	uint64_t last_version;  /* that was noted, */
	uint32_t last_profiles; /* and a bit for each of its profiles that were */
	uint64_t doubted_step;  /* unless a seed proves otherwise; 0: seeds are not checked */
	uint64_t doubted_before;
	int32_t seeded_profile; /* the first that has got a seed since; -1: none */
};

/* Notes that a reader gets a profile of the version in a slot. */
void reads_note(struct model *model, uint32_t slot, uint32_t profile);

/* Whether a tensor counts in first_sums. */
bool reads_is_witness(const struct geometry *geometry, uint32_t tensor, uint32_t profile);

/* Puts the reads that an earlier daemon has stored before the model's own. It changes `stored`. */
void reads_merge(struct model *model, struct read_record *stored);

/* Has the seeds checked with which a trainer restores `step`. Call it before the run goes back. */
void reads_expect_seeds(struct model *model, uint64_t step);

/* Call it before the version in the slot that is being written is published. */
void reads_follow(struct model *model);

/* Call it when the run abandons the steps after this one, so that their weights do not pass for those of lost steps. */
void reads_end_at(struct reads *reads, uint64_t step);

/* Whether weights with this sum are of a step that a crash has lost, so that the whole run is in their past. */
bool reads_find_lost(const struct model *model, uint64_t sum, uint64_t *ret_step);

/*
 * Which versions of a run have been read. Whoever saves an EMA reads it first, so a saved EMA that names no run is in
 * this run's past if it is one of these. If it is not, the job may have been on other hosts, and have abandoned any of
 * this host's steps there.
 *
 * A crash loses the steps after the newest checkpoint, but not this record of them (store/read_notes.h).
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct model;

enum { READ_COUNT_MAX = 144 }; /* ext4 has 4 KiB for all extended attributes of a directory */

struct read_version {
	uint64_t step;
	uint32_t weights; /* the snapshot's short sum (seen.h); 0: not known */
	uint32_t sums[3]; /* of a sample of the values, as float32, and rounded to float16 and to bfloat16 */
};

/* These bytes are stored as they are. */
struct read_record {
	uint64_t run_id; /* under which the record was stored */
	uint64_t since;  /* it lacks no read of this step or a later one */
	uint64_t count;
	struct read_version versions[READ_COUNT_MAX];
};

struct reads {
	struct read_record record;
	bool is_unwritten;
	uint64_t last_version;  /* that was noted, */
	uint32_t last_profiles; /* and a bit for each of its profiles that were */
	uint64_t doubted_step;  /* unless a seed proves otherwise; 0: seeds are not checked */
	uint64_t doubted_before;
};

/* Notes that a reader gets a profile of the version in a slot. */
void reads_note(struct model *model, uint32_t slot, uint32_t profile);

/* Call it when the run gets other tensors, as on another number of nodes. The step of a read is then its only proof. */
void reads_forget_values(struct reads *reads);

/* Has the seeds checked with which a trainer restores `step`, if the record can tell anything about them. */
void reads_expect_seeds(struct model *model, uint64_t step);

/* Call it before the version in the slot that is being written is published. */
void reads_follow(struct model *model);

/* Call it when the run abandons the steps after this one, so that their weights do not pass for those of lost steps. */
void reads_end_at(struct reads *reads, uint64_t step);

/* Whether weights with this sum are of a step that a crash has lost, so that the whole run is in their past. */
bool reads_find_lost(const struct model *model, uint64_t sum, uint64_t *ret_step);

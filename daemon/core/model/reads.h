/*
 * Which versions of a run have been read. Whoever saves an EMA reads it first, so a saved EMA that names no run is in
 * this run's past if it is one of these. If it is not, the job may have been on other hosts, and have abandoned any of
 * this host's steps there.
 *
 * The record has the seeds too, by which a reader of several hosts' state directories follows the job from host to
 * host. A crash loses the steps after the newest checkpoint, but not this record of them (lifecycle/read_notes.h).
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/format/read_record.h"

struct geometry;
struct model;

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

/* Whether a job has brought a state here. */
bool reads_have_seed(const struct reads *reads);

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

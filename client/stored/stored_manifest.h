/*
 * Holds the parts of a checkpoint's manifest.json that a reader needs without a daemon. It does no I/O.
 */
#pragma once

#include "proto/format/generation.h"
#include "proto/format/json_member.h"

struct stored_manifest {
	struct generation_summary summary;
	struct lineage lineage; /* This is empty if the manifest has no member "branches". */
	bool is_closed;         /* The training has finished. */
	bool is_scored;         /* It is a version of another run, MODEL@STEP. */
	uint64_t ballot;        /* a random number that the nodes of one launch share, or 0 */
	uint64_t refused, lost, missed_step, unproven_step;
	uint64_t origin;      /* the id with which the run began */
	uint64_t fingerprint; /* This hash of the step, profiles and parameters is equal on all nodes of a DDP job. */
	double length;        /* the first profile's EMA length in steps, or NaN if unknown */
	json_t *scores;       /* owned; the member with this name, or NULL */
	char *tensors;        /* owned; that member as text, because a tree takes ten times the memory */
};

/*
 * Parses a manifest into *ret_manifest, which the caller destroys. Returns 0, STATUS_ECORRUPT if the text is malformed
 * or its checksum is wrong, STATUS_EVERSION for a later format, or -ENOMEM.
 */
int stored_manifest_parse(const char *text, size_t text_bytes, struct stored_manifest **ret_manifest,
			  struct reason *reason);
void stored_manifest_destroy(struct stored_manifest *manifest);

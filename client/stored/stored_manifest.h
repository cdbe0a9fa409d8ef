/*
 * What a reader without a daemon needs of a checkpoint's manifest.json. Pure.
 */
#pragma once

#include "proto/format/generation.h"
#include "proto/util/lineage.h"

struct stored_manifest {
	struct generation_summary summary;
	struct lineage lineage; /* empty if an earlier release has written the manifest */
	bool is_closed;         /* the training has finished */
	uint64_t ballot;        /* shared by the nodes of one launch; 0: there is none */
	uint64_t refused, lost, missed_step;
	uint64_t fingerprint;   /* of the step, the profiles and the parameters; equal on the nodes of a DDP job */
	double length;          /* of the first profile, in steps; NaN: unknown */
	char *scores, *tensors; /* owned; these members as JSON, or "" */
};

/* STATUS_ECORRUPT, also if the checksum at its end is wrong. -ENOMEM. */
int stored_manifest_parse(const char *text, size_t text_bytes, struct stored_manifest **ret_manifest,
			  struct reason *reason);
void stored_manifest_destroy(struct stored_manifest *manifest);

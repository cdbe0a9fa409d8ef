/*
 * The arguments and results of JOB_CLAIM. lifecycle/claims.h explains claims.
 */
#pragma once

#include <stdint.h>

#include "daemon/core/catalog/claim_holder.h"
#include "daemon/core/catalog/inventory.h"

struct claim_row {
	char name[MODEL_NAME_BYTES_MAX + 1];
	struct claim_holder holder;
};

/* The newest checkpoint of a base name, as far as the daemon knew when it submitted a job. */
struct known_checkpoint {
	uint64_t run_id; /* 0: it knows none */
	uint64_t version;
	uint64_t next_version; /* of one that an earlier job is writing; 0: none */
};

enum claim_action {
	CLAIM_LOOK,
	CLAIM_TAKE,  /* STATUS_EBUSY: another daemon has the name */
	CLAIM_RENEW, /* also takes a free claim. STATUS_EBUSY: another daemon has the name, or has had it since */
	CLAIM_RELEASE,
	CLAIM_SURVEY, /* lists the claims of all other daemons */
};

struct job_claim {
	enum claim_action action;
	uint64_t dead_beat; /* CLAIM_TAKE takes the claim away from a holder that still has this beat; 0: from none */

	/* Results of all but CLAIM_RENEW and CLAIM_SURVEY. */
	uint64_t stamp;          /* changes when a daemon has written under the name; 0: not known */
	struct inventory listed; /* owned; the names of its directories below "checkpoints" */

	/* Results of CLAIM_SURVEY. */
	struct claim_row *rows; /* owned */
	uint64_t row_count, row_capacity;
};

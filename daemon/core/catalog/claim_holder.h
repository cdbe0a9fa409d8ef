/*
 * What one daemon knows of another that shares its state directory. lifecycle/claims.h explains claims.
 */
#pragma once

#include <stdint.h>

enum {
	CLAIM_NODE_BYTES = 65,
	CLAIMS_HOLDER_BYTES = 17 + CLAIM_NODE_BYTES, /* of "ID@HOST" */
	CLAIM_RENEW_MS = 2000,
	CLAIM_SILENCE_MS = 15000,     /* after which a daemon that wants the name takes its holder for dead */
	CLAIM_ABANDONED_MS = 3600000, /* after which the limits do */
};

/* Another daemon that has a claim. */
struct claim_holder {
	char node[CLAIM_NODE_BYTES]; /* its host name; "": there is no such daemon */
	uint64_t beat;               /* changes with each renewal */
	uint64_t age_ms;             /* since the last renewal, if the nodes' clocks agree */
};

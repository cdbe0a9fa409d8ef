/*
 * Claims on names, as files (daemon/core/lifecycle/claims.h has the rules).
 *
 *     claims/NAME/ID@HOST     The daemon ID has the name. The file is empty, and its time is that of the last renewal.
 *     claims/%lost-ID-HASH    Another daemon has taken a name away from the daemon ID, which must not write its
 *                             run again.
 *
 * A claim is prepared under another name, and renamed to claims/NAME. That fails unless NAME is missing or empty, and
 * the server decides it, so it needs neither locks nor coherent caches.
 */
#pragma once

#include "daemon/core/store/job.h"
#include "daemon/io/store/place.h"

/*
 * Writes this daemon's "ID@HOST". The ID is the same for the next daemon in the runtime directory until the host
 * reboots, so that one has the claims of its predecessor at once.
 */
void files_claims_holder(const char *runtime_dir, char ret_holder[CLAIMS_HOLDER_BYTES]);

/* Does a JOB_CLAIM. */
int files_claim(const struct files_place *place, struct store_job *job);

/* Whether another daemon has lately renewed its claim on the name of a directory below "checkpoints". */
bool files_claims_is_in_use(const struct files_place *place, const char *directory);

/* The claim under which one job runs. */
struct claim_guard {
	int claims_fd; /* -1: the job has none */
	bool is_temporary;
	char path[STORED_NAME_BYTES + CLAIMS_HOLDER_BYTES]; /* below "claims" */
};

/*
 * Makes sure that a job has the claim on its name, and has `place` check that before every commit. A free claim is
 * taken until files_claims_leave, which must follow. STATUS_EBUSY: the job must not write; its holder is set, and its
 * message unless it is a reader. If no claim can be made, as on a full disk, the job runs without one.
 */
int files_claims_enter(struct files_place *place, struct store_job *job, struct claim_guard *ret_guard);
void files_claims_leave(const struct files_place *place, const struct store_job *job, const struct claim_guard *guard);

/* Releases all claims of this daemon, when it has no jobs any more. */
void files_claims_release_all(const struct files_place *place);

/*
 * What each kind of job needs of the claim on its name (lifecycle/claims.h). Pure; any thread.
 */
#pragma once

#include "daemon/core/store/job.h"

/* Whether a job needs the claim from its start. The others take it only to quarantine a checkpoint. */
bool claim_job_needs_claim(const struct store_job *job);

/*
 * Whether a job acts on what the daemon has in memory, which is out of date once another daemon has had the name. The
 * others decide by what is on disk.
 */
bool claim_job_uses_memory(enum job_kind kind);

/* The beat by which one of those others takes the claim away from its holder; 0: it does not. */
uint64_t claim_job_dead_beat(enum job_kind kind, const struct claim_holder *holder);

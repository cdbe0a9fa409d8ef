/*
 * See claim_policy.h.
 */
#include "daemon/core/store/claim_policy.h"

bool claim_job_needs_claim(const struct store_job *job)
{
	switch (job->kind) {
	case JOB_SAVE:
	case JOB_QUARANTINE:
	case JOB_MARK:
	case JOB_SNAPSHOT:
	case JOB_REWIND:
	case JOB_RESTORE:
	case JOB_UNDO:
	case JOB_REMOVE:
	case JOB_DELETE:
	case JOB_THIN:
		return true;
	case JOB_READ:
		return job->read.arranges;
	case JOB_SCAN:
	case JOB_INSPECT:
	case JOB_FIND:
	case JOB_OPEN:
	case JOB_FETCH:
	case JOB_VERIFY:
	case JOB_HISTORY:
	case JOB_RECOGNIZE:
	case JOB_CLAIM:
	case JOB_NOTE_READS:
		break;
	}
	return false;
}

bool claim_job_uses_memory(enum job_kind kind)
{
	return kind != JOB_FIND && kind != JOB_READ && kind != JOB_DELETE;
}

uint64_t claim_job_dead_beat(enum job_kind kind, const struct claim_holder *holder)
{
	return kind == JOB_DELETE && holder->age_ms > CLAIM_ABANDONED_MS ? holder->beat : 0;
}

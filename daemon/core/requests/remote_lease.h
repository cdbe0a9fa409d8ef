/*
 * Remote leases: those of readers that share no memory with the daemon.
 *
 * A reader leases a version and fetches its image in parts, which may be all of it or the places of the tensors that it
 * wants; what it fetches is copied, or converted (proto/wire/runs.h), while the lease holds and within the request, so
 * that a part is of that version or not there at all. What one request may fetch is bounded, because the loop does it.
 *
 * Like a reader on this host, remote leases have a mapping beside the model's, one for all leases of a slot: whatever
 * becomes of the model, it is read for the guaranteed time.
 *
 * The lease of a version that is only on disk has its file instead (stored.h), and nobody takes that back. Its parts
 * are read by disk jobs, and all leases of a file share one descriptor.
 */
#pragma once

#include <stdint.h>

#include "daemon/core/requests/call.h"
#include "proto/wire/runs.h"

enum { REMOTE_LEASE_COUNT_MAX = 2048 }; /* at once */

struct remote_lease {
	LIST_ENTRY(remote_lease) link;
	uint64_t number; /* the reader has chosen it by chance */
	uint64_t peer;   /* stands for the reader among the model's leases; no connection has this number */
	uint64_t model;  /* id */
	uint32_t slot;
	struct reply facts; /* the reply to `lease` */
	bool is_file;       /* `memory` has only a descriptor, and the file's identity as its segment */
	uint32_t job_count; /* of the jobs that read the file: the lease stays until they complete */
	struct memory memory; /* the slot, mapped once more; owned together with all other leases of the segment */
	uint64_t fence;       /* of the slot, as long as that version is in it */
	uint64_t since_ms;
	uint64_t region_offset, region_bytes;
	uint64_t data_offset; /* where the tensors begin in the region */
	struct runs runs;     /* of the tensors */
	uint64_t due_ms; /* when the lease ends, unless the reader is heard */
	struct share share;
};

/* remote_lease_tick ends leases whose readers were not heard for too long; remote_lease_due_ms: when to call it next. */
void remote_lease_tick(struct service *service, const struct instant *now);
uint64_t remote_lease_due_ms(const struct service *service);
void remote_lease_finish(struct service *service);

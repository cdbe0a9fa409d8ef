/*
 * Interim replies: a request with a call_id is told how far the work is that it waits for, so that its client need not
 * guess how long a model of that size takes. Only work that has advanced is reported. So a disk or a worker that hangs
 * still ends in a timeout, and so does a wait for something that the daemon cannot bring about, such as another rank's
 * push. Only a file server is waited for without progress, as on a hard mount, because servers pause and come back.
 * A wait for readers counts as progress, because their leases end.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/state/service_state.h"

/* Prepares the reports of a request that begins to wait. */
void interim_begin(const struct service *service, const struct instant *now, struct waiting_request *waiting,
		   const struct request *request);

/* Answers the request with a report, if one is due and its work has advanced. Returns whether it did. */
bool interim_send(const struct service *service, const struct instant *now, struct waiting_request *waiting);

/*
 * Dispatch: every request goes through here, once when it comes and again whenever what it waits for may have happened.
 */
#pragma once

#include "daemon/core/requests/call.h"

/* Handles a request: CALL_WAIT with call->waits, or 0 when it has been answered in whatever way. */
int dispatch_request(struct call *call, const uint8_t *header, size_t header_bytes);

/* See service_refuse. */
bool dispatch_refuse(struct service *service, const struct exchange *exchange, const uint8_t *header, size_t header_bytes);

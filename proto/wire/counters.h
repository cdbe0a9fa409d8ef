/*
 * Counters: every number that the daemon counts, defined once. `emactl status` and the JSON show them by these names.
 */
#pragma once

#include <stdint.h>

/* X(name, what it counts) */
#define COUNTERS(X)                                                                                                   \
	X(requests, "requests handled")                                                                               \
	X(requests_failed, "requests answered with an error")                                                         \
	X(requests_denied, "requests refused because the peer may not make them")                                     \
	X(connections_accepted, "connections accepted on any socket")                                                 \
	X(connections_refused, "connections refused at the limit")                                                    \
	X(waits_refused, "requests refused because too many wait")                                                    \
	X(bodies_refused, "messages refused because too many large ones come at once")                                \
	X(replies_refused, "large replies refused because too many were not taken")                                   \
	X(violations, "connections closed because of bytes that are not the protocol, or a deadline")                 \
	X(pushes_accepted, "pushes accepted")                                                                      \
	X(pushes_applied, "pushes applied")                                                                        \
	X(pushes_duplicate, "pushes of a step that was pushed before")                                                \
	X(pushes_stale, "pushes of a step older than the newest")                                                     \
	X(pushes_nonfinite, "pushes refused because they hold NaN or infinity")                                    \
	X(pushes_incomplete, "pushes dropped because another rank left their step out")                            \
	X(pushes_loss, "pushes refused because of their loss")                                                        \
	X(pushes_jump, "pushes refused because a tensor's norm jumped")                                            \
	X(pushes_coalesced, "pushes that were superseded by a newer one because the daemon lagged")                       \
	X(calls_skipped, "updates without a push, for which the next push has counted")                           \
	X(tensors_skipped, "tensors that were skipped because their values were not finite")                          \
	X(rewinds, "times that a model was rolled back to an older step")                                                 \
	X(versions_published, "versions published")                                                                   \
	X(snapshots_written, "snapshots written to disk")                                                             \
	X(snapshots_failed, "snapshots that could not be written")                                                    \
	X(snapshots_skipped, "snapshots skipped because an earlier one was still being written")                      \
	X(checkpoints_written, "checkpoints written to disk")                                                         \
	X(checkpoints_failed, "checkpoints that could not be written to disk")                                        \
	X(checkpoints_bad, "checkpoints on disk that were damaged and quarantined")                                     \
	X(models_recovered, "models that were recovered from a checkpoint at the start")                              \
	X(models_adopted, "models that were resumed from the shared memory of an earlier daemon")                      \
	X(models_abandoned, "models whose memory of an earlier daemon could not be taken over")                       \
	X(snapshots_adopted, "pushes that an earlier daemon had acknowledged and not averaged yet")                \
	X(views_opened, "views opened")                                                                               \
	X(chunks_received, "parts of pushes that came by messages")                                                \
	X(chunks_sent, "parts of images that went by messages")                                                       \
	X(leases_revoked, "leases revoked because updates needed their memory")                                       \
	X(http_requests, "requests by HTTP")                                                                          \
	X(http_failed, "requests by HTTP answered with an error")                                                     \
	X(http_timeouts, "HTTP connections closed because their request did not come")                                \
	X(downloads_begun, "downloads begun, including range requests")                                               \
	X(downloads_ended, "downloads that ended, in whatever way")                                                   \
	X(downloads_cut, "downloads cut off because updates needed their memory")                                     \
	X(download_bytes, "bytes of EMAs sent by HTTP")                                                               \
	X(apply_us, "microseconds spent in updates")                                                                  \
	X(apply_bytes, "bytes of weights averaged, as pushed")

struct counters {
#define X(name, text) uint64_t name;
	COUNTERS(X)
#undef X
};

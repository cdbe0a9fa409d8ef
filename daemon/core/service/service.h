/*
 * The service: every decision of the daemon. Requests, finished updates, made memory, time and departures come in as
 * arguments; replies and work go out through the host's table. It knows no socket, thread or clock.
 *
 * A request that cannot be answered yet (a wait for a version, for a free stage, for memory) waits: its bytes are kept,
 * and it is simply handled again whenever something has changed in its model, until it is answered or its deadline
 * passes. Every handler is therefore written as if it were asked for the first time.
 *
 * Loop thread only. Every entry point ends by going over the models that have changed: they begin their next update, and
 * their waiting requests are handled again.
 */
#pragma once

#include <stddef.h>
#include <stdint.h>

#include "daemon/core/config/settings.h"
#include "daemon/core/host.h"
#include "proto/wire/counters.h"

struct service;
struct web_answer;
struct web_rules;

/* The settings are copied, what they point to is borrowed until service_reconfigure. */
int service_create(const struct host *host, const struct settings *settings, const struct service_facts *facts,
                   struct service **ret_service);

/* Drops all models. No update may be under way, and no file be written (service_idle). */
void service_destroy(struct service *service);

/* A whole request. Header and body are read before this returns and not kept. */
void service_request(struct service *service, const struct instant *now, const struct exchange *exchange,
                     const uint8_t *header, size_t header_bytes, const uint8_t *body, size_t body_bytes);

/* An HTTP request: see web_handle. One that waits may have got its host.web_reply before this returns. */
bool service_web_request(struct service *service, const struct instant *now, const struct web_request *request,
			 const struct web_rules *rules, struct web_answer *ret_answer);

/*
 * Where the body of a message is to be received whose header has come; NULL: anywhere. The caller hands the body to
 * service_request with its header, or gives it up when host.withdraw says so.
 */
uint8_t *service_body_place(struct service *service, const struct instant *now, const struct exchange *exchange,
                            const uint8_t *header, size_t header_bytes, uint64_t body_bytes);

/* Refuses a request that may not be made, whatever its body is. True: the request has been answered. */
bool service_refuse(struct service *service, const struct exchange *exchange, const uint8_t *header, size_t header_bytes);

/* A peer's rights have changed: waiting requests that it may not make any more are refused. */
void service_peer_judged(struct service *service, const struct instant *now, const struct peer *peer);

/* A connection has ended: its leases, waits and claims on stages end too. */
void service_peer_gone(struct service *service, const struct instant *now, uint64_t peer);

/* The host has fulfilled an order, or failed to. Takes the order back. */
void service_memory_made(struct service *service, const struct instant *now, struct segment_order *order);

/* The workers have finished an update. */
void service_applied(struct service *service, const struct instant *now, struct apply *apply);

/* Whether a trainer waits for updates to be averaged, or did a moment ago. */
bool service_delays_training(struct service *service, const struct instant *now);

/* The state directory is on another mount now, which may lack the checkpoints that were written so far. */
void service_disk_changed(struct service *service, const struct instant *now);

/* The host has run a disk job. */
void service_job_done(struct service *service, const struct instant *now, struct store_job *job);

/*
 * Takes over the segments that an earlier daemon has left behind, all of them mapped: whole models go on where they
 * were, what is left over is given back. Before service_recover_checkpoints. The array itself stays the caller's. -ENOMEM: the
 * daemon must end, and leave everything for the next one.
 */
int service_recover_memory(struct service *service, const struct instant *now, const struct memory *segments, uint32_t count);

/*
 * Makes the models whose checkpoints lie in the state directory, before anybody is listened to: until it is done
 * service_recovering is true. -ENOMEM. Then service_recovery_error is 0, or -ENOMEM, -EMFILE or -ENFILE when the daemon must
 * end because some of them could not be looked at.
 */
int service_recover_checkpoints(struct service *service, const struct instant *now);
bool service_recovering(const struct service *service);
int service_recovery_error(const struct service *service);

/* Ends what has passed its deadline. */
void service_tick(struct service *service, const struct instant *now);

/* Every few seconds, also when nothing happens: notes how the models do, and forgets engines of which nobody speaks. */
void service_sweep(struct service *service, const struct instant *now);

/* When service_tick must be called next; UINT64_MAX for never. */
uint64_t service_due_ms(const struct service *service);

/*
 * Takes other settings, which hold for all that is asked from now on. Models and waiting requests that are there stay, also
 * beyond a lowered limit, which is then logged. The former defaults are not looked at any more.
 */
void service_reconfigure(struct service *service, const struct instant *now, const struct settings *settings);

/* The end may be near: every model that has news is written to disk as soon as it can be, and work goes on. */
void service_checkpoint(struct service *service, const struct instant *now);

/*
 * From now on new work is refused with STATUS_ESHUTDOWN; what was accepted is finished, and for a moment that may be
 * completed which only some ranks have pushed.
 */
void service_stop(struct service *service, const struct instant *now);

/*
 * Whether no update is under way, nothing accepted waits for one, and no file is being written; after service_stop
 * also, whether everything is on disk that will be.
 */
bool service_idle(const struct service *service);

/* Before the end: tells of every snapshot that was accepted and is in no average. */
void service_tell_lost(const struct service *service);

/* How many models have a newer state than their last checkpoint; 0 without a state directory. */
uint32_t service_unsaved_count(const struct service *service);

/* Whether a checkpoint is being written, or has failed and will be tried again. */
bool service_is_saving(const struct service *service);

/* Whether a trainer of any model is connected. */
bool service_has_trainer(const struct service *service);

/* Whether a checkpoint is being written, or will be before the end. */
bool service_checkpointing(const struct service *service);

/* How many bytes the disk jobs under way have moved. It changes as long as they make progress. */
uint64_t service_disk_bytes(const struct service *service);

/* A number that changes as long as the updates under way make progress. */
uint64_t service_update_progress(const struct service *service);

/* Counters, for daemon/io/ to count in. */
struct counters *service_counters(struct service *service);

/* What users hold, for daemon/io/ to share out of. */
struct shares *service_shares(struct service *service);

/*
 * One line for humans: "2 models, step 1200, lag 0, 3.1 GiB, checkpoint 12 s ago", or at its end what is wrong with a
 * checkpoint.
 */
void service_summary(const struct service *service, const struct instant *now, char *text, size_t text_capacity);

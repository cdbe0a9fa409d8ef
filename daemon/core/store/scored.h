/*
 * Scored versions: versions of a model that stay on disk for their scores, whatever becomes of its checkpoints. They are the best of
 * each name, and the latest few that somebody evaluates. On disk each is a model of its own, "run42/net@1000". The daemon reads it when
 * somebody asks for it, like a model whose training has ended.
 *
 *     asked for -> written (its slot is pinned) -> kept, until others are better (scores.h) -> removed
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/store/listing.h"
#include "proto/wire/limits.h"

struct call;
struct generation;
struct instant;
struct left_model;
struct model;
struct request;
struct service;

/* Writes the name of a scored version, "run42/net@1000". False: no model can have so long a name. */
bool scored_name_write(const char *model, uint64_t step, char ret_name[MODEL_NAME_BYTES_MAX + 1]);

/* Reads the model and the step in such a name. False: no scored version is called so. */
bool scored_name_parse(const char *name, char ret_model[MODEL_NAME_BYTES_MAX + 1], uint64_t *ret_step);

/*
 * Has the version of the request's step written to disk for its score. 0: it is there; CALL_WAIT: not yet. STATUS_ENOVERSION: the
 * version has gone from memory. It may also fail with what the disk says.
 */
int scored_write(struct call *call, struct model *model);

/* Whether the very version that a request names is on disk. An earlier daemon may have written it, and died before it noted that. */
bool scored_is_there(const struct service *service, const struct model *model, const struct request *request);

/* The host has written a scored version, or failed to. */
void scored_written(struct service *service, struct model *model);

/* Removes the scored versions of a model that need not stay any longer. */
void scored_settle(struct service *service, const struct instant *now, struct model *model);

/* The average has gone back to a step: removes the scores of later steps, and their versions unless the later average is set aside. */
void scored_back(struct service *service, const struct instant *now, struct model *model, uint64_t step, bool sets_aside);

/*
 * Whether a version that was set aside belongs into its place, because the average that has the model's name now keeps it for its scores.
 * there: the version in that place; NULL: none.
 */
bool scored_returns(const struct generation *average, const struct generation *aside, const struct generation *there);

/* An average that was set aside is back, and the host has brought its scored versions along: whoever asks for one has it read anew. */
void scored_returned(struct service *service, const char *model);

/* Removes the scored versions of a model that was removed. */
void scored_forget(struct service *service, const struct instant *now, const char *model);

/* Whether a directory has a scored version whose model is there: then it stays, whatever the limits of the disk are. */
bool scored_stays(const struct service *service, const struct listed_directory *item);

/* Whether a model on disk is a scored version, for all that is known. Lists show the model that the version is of instead. */
bool scored_is_left(const struct service *service, const struct left_model *left);

/* Removes a directory with a scored version that no model keeps any more: a crash may have left it, or a training that gave way. */
void scored_clear(struct service *service, const struct instant *now, const struct listed_directory *item);

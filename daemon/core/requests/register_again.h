/*
 * A trainer that registers again names the identity of its average (model/average_id.h).
 *
 * The daemon tells a trainer the identity when it registers. If the daemon comes back without its memory, the trainer registers
 * again, and names the identity. What the daemon has by then may be
 *
 *     nothing                            -> the average starts anew, under the named identity
 *     the named average                  -> it goes on, with the trainer's tensors and profiles, from the checkpoint's step, or
 *                                           from the trainer's step if that is earlier: training went back since
 *     another average from a checkpoint  -> it gives way; its checkpoints stay, unless it was given up for the named average
 *     another average that has trainers  -> the name is theirs: the trainer that comes back is fenced
 *
 * Two trainers may come back, of which the newer had taken the name from the older. Their epochs tell them apart, and the newer one
 * goes on, whichever comes first. A checkpoint says which trainers were the last (`trained_since`).
 *
 * If a model has several ranks, the first that comes starts the average anew. The others name the same identity, and join it.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct call;
struct model;

/* Whether the request is a registration again that names its average. */
bool average_named(const struct call *call);

/* Notes since which epoch the model has its trainers. To be called when a trainer has registered. */
void average_trained(struct model *model);

/*
 * Compares the model's average with the one that a request names. *ret_gives_way: the model has another average, which gives way.
 * STATUS_EFENCED if the other average has newer trainers, or another trainer has taken the sender's place.
 */
int average_check(struct call *call, const struct model *model, bool *ret_gives_way);

/* Has the named average go on from its trainer's step if the checkpoint is of a later one. No update may be under way. */
void average_follow(struct call *call, struct model *model);

/* Writes into the model's histories that its average goes on from that step. */
void average_continued(struct model *model, uint64_t step);

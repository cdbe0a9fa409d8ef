/*
 * The identity of an average: a random number that is kept with it, in memory and on disk, for as long as it goes on:
 * over other tensors and profiles. An average that starts anew gets another identity, and so does one that abandons steps (replace.h).
 *
 * The last 16 bits say which earlier average its owner, or an administrator, gave up for it (resume=never): the earlier average's
 * checkpoints go aside when the new one has some. Checkpoints of any other average stay, and somebody has to decide between the two:
 * a file system that was mounted late may have brought them. A trainer that comes back brings these bits along with the identity.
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

#include "proto/wire/status.h"

struct call;
struct host;
struct model;

/* An identity has a digest of the average that was given up for it, or one of these numbers. */
enum { GIVEN_UP_NONE = 1, GIVEN_UP_ANY = 0xffff };

uint16_t average_id_digest(uint64_t id);

uint64_t average_id_new(const struct host *host, uint16_t given_up);

/* The last 16 bits of an identity: which average was given up for it. */
uint16_t average_id_given_up(uint64_t id);

/* Whether the average `other` was given up for the average `id`. other: 0 if nobody can know its identity. */
bool average_id_replaces(uint64_t id, uint64_t other);

/* Says that an average on disk, of that step, is another one than the model's, and how to decide. STATUS_EEXISTS. */
int average_undecided(uint64_t step, struct reason *reason);

/* The identity that a checkpoint says. Earlier emads wrote none (0): then it is made of the model's name. */
uint64_t average_id_of(uint64_t written, const char *model);

/* Whether somebody has registered since the model was made, or read from disk. */
bool average_has_trainers(const struct model *model);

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

/*
 * The identity of an average: a random number that is kept with it, in memory and on disk, for as long as it goes on:
 * over other tensors and profiles. An average that starts anew gets another identity, and so does one that abandons steps (replace.h).
 *
 * The last 16 bits say which earlier average its owner, or an administrator, gave up for it (resume=never): the earlier average's
 * checkpoints go aside when the new one has some. Checkpoints of any other average stay, and somebody has to decide between the two:
 * a file system that was mounted late may have brought them. A trainer that comes back brings these bits along with the identity.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/status.h"

struct host;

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

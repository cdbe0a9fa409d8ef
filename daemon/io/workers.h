/*
 * The workers: threads that do the blocks of updates.
 *
 * While one update is under way, every worker takes blocks of it, by portions, and no lock is taken. As soon as there are
 * several, a worker chooses anew after each block: the update of the model that has been served least. So every model
 * has the same share of the workers, however large others are. A small model, which uses less than its share, is done at once. A share
 * is counted in bytes that are moved, not in blocks, because blocks of many profiles take longer. workers_poll hands finished updates
 * back on the loop thread, in the order in which they were finished. Workers touch no other state.
 *
 * A block is some hundred microseconds of streaming through memory that nobody looks at again, so that changing between
 * updates costs nothing, and an update that has come waits for the blocks that are in hand.
 */
#pragma once

#include <stdbool.h>

#include "daemon/core/average/apply.h"

enum { WORKERS_COUNT_MAX = 256 };

struct workers;

/* A worker's thread calls wake when workers_poll has something to do. -EAGAIN: threads cannot be made. */
int workers_start(uint32_t count, void (*wake)(void *context), void *context, struct workers **ret_workers);

/*
 * Lets so many threads work, also on the updates under way, and starts those that are missing. The others sleep after
 * the block that each has in hand. -EAGAIN: not all could be started, and no more will be. Loop thread.
 */
int workers_allow(struct workers *workers, uint32_t count);

/* Ends the threads after the block that each has in hand. */
void workers_stop(struct workers *workers);

/*
 * Adds an update to those under way; it is the workers' until workers_poll hands it back. Each struct apply stands for a model, and each
 * model has its share. workers_help must follow. Loop thread.
 */
void workers_submit(struct workers *workers, struct apply *apply);

/*
 * Does one block of an update that has just come, unless others are under way or it is a large one. So no worker is
 * woken for a small update. A larger one has workers woken while the loop does its block. Loop thread, before it sleeps.
 */
void workers_help(struct workers *workers);

/* Calls done for every update that is finished, oldest first. Loop thread. */
void workers_poll(struct workers *workers, void (*done)(void *context, struct apply *apply), void *context);

/*
 * Asks every worker for a sign of life: each gives it between two blocks, or at once when it has nothing to do. The
 * last one calls wake. Does nothing while signs are still missing. Loop thread.
 */
void workers_pulse_begin(struct workers *workers);

/* True once after each workers_pulse_begin, as soon as all workers have given their sign. Loop thread. */
bool workers_pulse_end(struct workers *workers);

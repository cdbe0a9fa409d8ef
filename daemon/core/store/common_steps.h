/*
 * Common steps: the daemons that average the parts of one model write the same steps to disk, although none of them hears of the
 * others. So all of them can go on from one step after a power failure.
 *
 * A step is round if it is a multiple of a large power of two. A daemon writes a step that is rounder than all steps of the last
 * half interval. At any pace there is one every interval or half interval, and all daemons find the same ones.
 *
 * They see a step at slightly different times, though, so one daemon may write a step that another one leaves out. A step is common
 * if it was rounder for clearly longer, and no disk was busy when it came: then all daemons have written it. Each daemon keeps what it
 * has written since its last common step but one. The newest of these steps is on every disk.
 *
 * This holds if each step comes to all daemons within 1/16 of the interval, and a checkpoint is written within 1/8 of it. If a daemon
 * starts anew, it holds again after two common steps.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/model/on_disk.h"

/* The model's first version is there, and nothing of it is on disk. */
void common_steps_begin(struct common_steps *steps, uint64_t now_ms);

/*
 * The newest version is of that step. interval_ms: the time between two checkpoints; update_count: every so many steps one is due,
 * too. 0: the setting is off.
 */
void common_steps_note(struct common_steps *steps, uint64_t step, uint64_t now_ms, uint64_t interval_ms, uint64_t update_count);

/* When the newest step is to be written: at once, or when it has been the newest for an interval. UINT64_MAX: never. */
uint64_t common_steps_due_ms(const struct common_steps *steps, uint64_t interval_ms);

/*
 * A checkpoint begins, of the newest step or of another one. Returns how many generations stay, with the new one: at least keep_count.
 * The first ones of a daemon all stay, because it does not know yet which ones the others have.
 */
uint64_t common_steps_write(struct common_steps *steps, bool is_newest, uint64_t keep_count);

/* The checkpoint is on disk. */
void common_steps_written(struct common_steps *steps);

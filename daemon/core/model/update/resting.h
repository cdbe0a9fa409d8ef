/*
 * Finds the runs of an update whose values are frozen weights (proto/wire/frozen.h), and forgets which slots have their
 * average when those weights have changed, or anything but an update has touched a slot. apply.c skips the work.
 *
 * Loop thread only.
 */
#pragma once

struct model;

/* Called when the update has its stages and its slot. */
void resting_begin(struct model *model);

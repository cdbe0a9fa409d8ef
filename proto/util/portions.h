/*
 * Portions: work that threads share out so that a processor mostly does the same items each time.
 *
 * What a processor has worked on is in its caches, and another one needs longer to get it, above all where the two have no cache in
 * common. The library's threads copy a snapshot, and the daemon's workers average it: both by portions, so that they find near by
 * what the same processor did before. In a virtual machine, at times when its two processors were slow to read what the other one had
 * written, a push of 4 MiB took 0.38 ms instead of 0.55.
 *
 * Nobody waits for a slow processor: a thread that has done its own items goes on with those of others.
 */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

enum { PORTION_COUNT = 16 };

struct portions {
	uint32_t item_count;
	struct portion { /* neighbouring items */
		_Atomic uint32_t taken_count; /* or more */
		uint8_t apart[60];            /* no cache line has two of them */
	} of[PORTION_COUNT];
};

/* No item is taken. No thread may be taking some. */
void portions_begin(struct portions *portions, uint32_t item_count);

/* Takes an item for a thread on that processor, as of sched_getcpu. False: none is left. Any thread. */
bool portions_take(struct portions *portions, int processor, uint32_t *ret_item);

/* How many items have been taken. Any thread. */
uint32_t portions_taken_count(const struct portions *portions);

/* Whether there is an item that nobody has taken. Any thread. */
bool portions_are_left(const struct portions *portions);

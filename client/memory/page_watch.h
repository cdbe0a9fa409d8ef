/*
 * Asks the kernel whether this process has written to some memory, which takes a look at its page tables alone.
 *
 * The pages are write-protected through a userfaultfd whose faults the kernel resolves by itself, so the program
 * notices nothing. That needs Linux 6.7, and a container may forbid it. All memory then counts as written. Writes by
 * devices pass by the page tables, and so do those to shared memory and mapped files (backing.h).
 *
 * Any thread may call these, and the memory of several callers may overlap.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

/* Each page_watch_begin needs its page_watch_end. The last one takes the protection off all pages. */
void page_watch_begin(void);
void page_watch_end(void);

/*
 * Whether the pages are untouched since the previous call with this `mark`, which starts as 0. `pages` and `bytes` are
 * multiples of the size of a page.
 */
bool page_watch_is_untouched(const void *pages, uint64_t bytes, uint64_t *mark);

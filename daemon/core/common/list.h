/*
 * The lists of <sys/queue.h>, and loops over them that declare their variable and may remove or free its element, but
 * no other. glibc has no LIST_FOREACH_SAFE.
 */
#pragma once

#include <stddef.h>
#include <sys/queue.h>

#define QUEUE_EACH(FIRST, NEXT, item, head, link)                                                                      \
	for (typeof(&*FIRST(head)) item = FIRST(head), item##_after = NULL;                                            \
	     item && (item##_after = NEXT(item, link), 1); item = item##_after)

#define LIST_EACH(item, head, link) QUEUE_EACH(LIST_FIRST, LIST_NEXT, item, head, link)
#define TAILQ_EACH(item, head, link) QUEUE_EACH(TAILQ_FIRST, TAILQ_NEXT, item, head, link)

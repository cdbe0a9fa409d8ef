/*
 * Shared memory from the kernel: segments that outlive the daemon.
 *
 * A segment is allocated to the last byte when it is made, but for a hole that nobody touches before it is filled. So a lack of
 * memory is an error, not a SIGBUS later. No other user can open a segment (0600). It is a memfd, sealed against any change of size,
 * so that nobody who has its descriptor can pull it from under a reader. The service manager keeps the descriptor for the next daemon.
 * If there is no service manager, the segment is a file in a directory on a tmpfs, which cannot be sealed. Either way readers get a second,
 * read-only description of the segment, and its name is "emad-" and its identity.
 *
 * To make and to drop segments takes long (the kernel clears gigabytes): a thread of this file does both, one order after the other.
 */
#pragma once

#include "daemon/core/host.h"

struct memory_maker;

struct memory_options {
	const char *directory; /* NULL or "": memfds; borrowed until memory_stop */
	uint32_t thread_count; /* that allocate a large segment together; 0 counts as 1 */
	void *context;         /* for the functions below */
	/* The maker's thread calls this when memory_poll has something to do. */
	void (*wake)(void *context);
	/*
	 * Keep a descriptor beyond this process under that name, and forget it; NULL: nobody does. The maker's thread calls
	 * them, and they may block. -errno.
	 */
	int (*keep)(void *context, const char *name, int fd);
	void (*forget)(void *context, const char *name);
	/* Says what an operator should know. memory_start and memory_find call this. */
	void (*say)(void *context, enum event_severity severity, const char *text);
};

/*
 * Takes the directory, if there is one, and starts the thread. -EEXIST where another daemon has the directory, with its
 * pid; or another -errno with a sentence.
 */
int memory_start(const struct memory_options *options, struct memory_maker **ret_maker, struct reason *reason);

/* Finishes what is queued, then ends the thread. */
void memory_stop(struct memory_maker *maker);

/*
 * Queues an order; memory_poll hands it back. If its segments were made, but could not be kept for the next daemon, its status is 0 and its
 * reason says why.
 */
void memory_make(struct memory_maker *maker, struct segment_order *order);

/* How far the order is that is being fulfilled. False: there is none. */
bool memory_progress(struct memory_maker *maker, uint64_t *ret_done_bytes, uint64_t *ret_total_bytes);

/* Gives back what is allocated in a segment's hole, behind all orders so far. */
void memory_hollow(struct memory_maker *maker, const struct memory *memory);

/* Whether segments can have holes that the next daemon finds again: not if they are files on a disk. */
bool memory_has_holes(const struct memory_maker *maker);

/*
 * Takes a segment's mapping and descriptors and clears it; the pages are given back in the background, and it is kept no
 * longer.
 */
void memory_drop(struct memory_maker *maker, struct memory *memory);

/* Another mapping of a segment, read-only and without descriptors, which stays when the segment is dropped. -errno. */
int memory_hold(const struct memory *memory, struct memory *ret_held);

/* Ends a mapping that memory_hold has made: clears `held`, and unmaps the memory in the background. */
void memory_release(struct memory_maker *maker, struct memory *held);

/* The process is about to end: what is dropped from now on stays where it is kept, for the next daemon. */
void memory_leave(struct memory_maker *maker);

/* Calls made for every order that is done. Loop thread. */
void memory_poll(struct memory_maker *maker, void (*made)(void *context, struct segment_order *order), void *context);

/* A descriptor that the service manager has kept. */
struct memory_kept {
	const char *name;
	int fd; /* owned by memory_find, also on failure */
};

struct memory_found {
	struct memory *segments; /* owned; free with free(); each segment goes by memory_drop */
	uint32_t count;
	uint32_t file_count; /* so many of them are files of the directory */
	uint64_t bytes;
};

/*
 * Takes over the segments that earlier daemons have left: kept descriptors, then the directory's files. Says which cannot be used, and
 * removes them. Says which are not emad's, and leaves them alone (closes a kept descriptor). -errno with a sentence if this process has too
 * few open files or too little memory: then all segments stay where they are.
 */
int memory_find(struct memory_maker *maker, const struct memory_kept *kept, uint32_t kept_count,
                struct memory_found *ret_found, struct reason *reason);

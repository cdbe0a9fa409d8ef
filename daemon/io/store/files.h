/*
 * The state directory's thread: it does all orders for files, one after the other, because a disk may take minutes over an
 * fsync, and the loop has none. If somebody waits for an order meanwhile, a second thread does it. When the daemon ends, several threads
 * do all that is left. No two of them work for one model at a time.
 *
 *     files.c -> checkpoint.c   writes checkpoints, and sets aside what is in their way
 *                recovery.c     finds and reads them
 *                archive.c      averages that are archived along the way
 *                list.c         what there is of a model, and the marks of checkpoints that stay
 *                stock.c        what there is of all
 *                    |
 *                generation.c   which checkpoints a model has, and whose they are
 *                read.c, write.c (pace.c)   one file
 *                directory.c    opens, makes and lists directories: the only way in
 *                place.c        system calls, and sentences for what fails
 *
 * A file has another name until it is whole and synchronised. If an fsync fails, the thread gives the file up and does not try again,
 * because the kernel may have thrown away what it could not write. It removes what a crash has left half-written when it next writes to
 * the directory.
 */
#pragma once

#include <stdbool.h>

#include "daemon/core/host.h"
#include "daemon/io/store/place.h"

struct files;

/*
 * The thread calls wake when files_poll has something to do. state_dir and calls are borrowed until
 * files_stop; the directory need not be there yet.
 */
int files_start(const char *state_dir, const struct files_calls *calls, void (*wake)(void *context), void *context,
                struct files **ret_files);

/* Sets a function that the thread calls before each order (place.h). Call it before the first order. */
void files_guard(struct files *files, int (*claim)(void *context, struct reason *reason), void *context);

/* Sets a function that the thread calls once for each thing that the file system cannot do. Call it before the first order. */
void files_listen(struct files *files, void (*say)(void *context, const char *text), void *context);

/* Queues an order; it comes back by files_poll. */
void files_write(struct files *files, struct file_order *order);

/* Calls written for every order that is done. Loop thread. */
void files_poll(struct files *files, void (*written)(void *context, struct file_order *order), void *context);

/* How many bytes a second may be written from now on; 0: as many as can be. */
void files_limit(struct files *files, uint64_t bytes_per_s);

/*
 * The daemon is about to end, and everybody waits for it: several threads do the orders that are left, as fast as the disk can.
 * Averages to be kept (FILE_ARCHIVE) that have not begun come back with STATUS_ESHUTDOWN.
 */
void files_drain(struct files *files);

/* Does an order as the thread does, and sets its statuses and sentences. Any thread may call it. */
void files_order_do(const struct files_place *place, struct file_order *order);

/*
 * Ends the thread, which removes a half-written file. False if the disk has not let go of the thread after timeout_ms: then leave the
 * thread, and what it reads, alone until the process ends. NULL is allowed.
 */
bool files_stop(struct files *files, uint32_t timeout_ms);

/*
 * The threads that run disk jobs (daemon/core/store/job.h): a disk may take minutes over an fsync, and the loop must not wait.
 *
 * The jobs of one base name run one after the other, in the order of submission. One thread of low priority does the writes of all
 * names. Further threads start when other jobs would have to wait behind those, and when the daemon ends. Only an
 * urgent write overtakes: it runs between two chunks of another write, on that one's thread.
 * Renewals of claims have a thread of their own.
 *
 *     files.c -> checkpoint.c   writes checkpoints              runs.c       restores, removes and recognizes whole runs
 *                recovery.c     finds and reads them            snapshots.c  writes the files of snapshot=
 *                list.c         lists and marks them
 *                    |
 *                execute.c      takes the steps of a plan (daemon/core/store/plan.h)
 *                inspect.c      what is in a directory, for plans and for the catalog
 *                checkpoint_write.c, compact.c, delete.c        one checkpoint
 *                checkpoint_directory.c, snapshot_directory.c   one directory of checkpoints, and one of snapshot= files
 *                read.c, write.c (pace.c)             one file
 *                workspace.c, directory.c             open, create and list directories: the only way in
 *                place.c                              system calls, and messages for those that fail
 *
 * A file has another name until it is whole and synchronised. If an fsync fails, the thread gives the file up and does not try again,
 * because the kernel may have thrown away what it could not write. It removes what a crash has left half-written when it next writes to
 * the directory.
 */
#pragma once

#include <stdbool.h>

#include "daemon/core/store/job.h"
#include "daemon/io/store/place.h"

struct files;

/*
 * The thread calls wake when files_poll has something to do. state_dir and calls are borrowed until
 * files_stop; the directory need not be there yet.
 */
int files_start(const char *state_dir, const struct files_calls *calls, void (*wake)(void *context), void *context,
                struct files **ret_files);

/* Sets a function that the thread calls before each job (place.h). Call it before the first job. */
void files_guard(struct files *files, int (*claim)(void *context, struct reason *reason), void *context);

/* Names another owner than the daemon's user whose directories are opened (place.h). Call it before the first job. */
void files_trust(struct files *files, const _Atomic uid_t *owner);

/* Has every job that writes run under a claim (claims.h). holder is borrowed. Call it before the first job. */
void files_share(struct files *files, const char *holder, const char *runtime_dir);

/* Queues a job; it comes back by files_poll. */
void files_submit(struct files *files, struct store_job *job);

/* Calls done for every job that is done. Loop thread. */
void files_poll(struct files *files, void (*done)(void *context, struct store_job *job), void *context);

/* How many bytes a second may be written from now on; 0: as many as can be. */
void files_limit(struct files *files, uint64_t bytes_per_s);

/*
 * The daemon is about to end, and everybody waits for it: several threads do the jobs that are left, as fast as the disk can.
 * Writes of snapshot= files that have not begun come back with STATUS_ESHUTDOWN.
 */
void files_drain(struct files *files);

/* Does a job as the thread does, and sets its statuses and sentences. Any thread may call it. */
void files_job_run(const struct files_place *place, struct store_job *job);

/*
 * Ends the thread, which removes a half-written file. False if the disk has not let go of the thread after timeout_ms: then leave the
 * thread, and what it reads, alone until the process ends. Jobs that files_poll has not returned are still the caller's to free.
 * NULL is allowed.
 */
bool files_stop(struct files *files, uint32_t timeout_ms);

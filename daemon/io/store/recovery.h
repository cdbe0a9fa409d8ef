/*
 * Finding checkpoints and reading them.
 *
 * A checkpoint is only set aside if it was read and is wrong. If it cannot be read (EIO, EACCES, EMFILE, no memory), it may be as good as
 * ever: it stays, and the daemon tries the one before.
 */
#pragma once

#include "daemon/io/store/place.h"

struct read_record;
struct store_job;

/* Reads the record in a model's directory. It is empty if there is none. */
void files_reads_read(int model, struct read_record *ret_record);

/* Writes the job's record into its directory. */
void files_reads_create(const struct files_place *place, const struct store_job *job);

/* JOB_FIND, JOB_READ, JOB_QUARANTINE, JOB_NOTE_READS */
int files_checkpoint_find(const struct files_place *place, struct store_job *job);
int files_checkpoint_read(const struct files_place *place, struct store_job *job);
int files_checkpoint_quarantine(const struct files_place *place, struct store_job *job);
int files_reads_note(const struct files_place *place, struct store_job *job);

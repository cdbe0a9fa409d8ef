/*
 * The results of a search on disk, so that an interrupted one resumes: a line "STD VALUE" for each trial that has succeeded.
 */
#pragma once

#include <stdbool.h>
#include <stdio.h>

#include "proto/wire/status.h"

/* Opens or creates the file, and locks it until fclose. -EBUSY: another search has it; -errno; each with a message. */
int tune_journal_open(const char *path, bool restart, FILE **ret_journal, struct reason *reason);

/* Reads the next result. False: there are no more. A line that a crash has cut short is skipped. */
bool tune_journal_read(FILE *journal, double *ret_std, double *ret_value);

/* Appends a result, and waits for the disk. -errno with a message. */
int tune_journal_append(FILE *journal, double std, double value, struct reason *reason);

/* Discards all results. -errno with a message. */
int tune_journal_clear(FILE *journal, struct reason *reason);

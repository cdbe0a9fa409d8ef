/*
 * Shows a progress bar while the library makes a long copy. If the user interrupts the copy, the library removes its temporary
 * file, and then the program ends as the signal would have ended it.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "client/emactl/emactl.h"
#include "client/emactl/terminal/progress.h"
#include "client/files/temporary.h"
#include "proto/wire/status.h"

struct file_progress {
	struct progress progress;
};

void file_progress_begin(struct file_progress *copying, const struct emactl *emactl);

/* The emad_progress to give to the library, with a struct file_progress as its context. */
int file_progress_progress(void *context, uint64_t done_bytes, uint64_t total_bytes);

/* Wipes the bar. If an interrupt ended the copy, this ends the program. */
void file_progress_end(struct file_progress *copying);

/* Prints the library's error, and returns the exit status. An errno of the copy always counts as one of the output file. */
int file_progress_error(const struct emactl *emactl, int code);

/* The exit status that file_progress_error returns, without an error printed. */
int file_progress_exit_status(int code);

/* Removes all scratch directories, and ends the program as this signal would. */
void file_progress_die(int number);

/* A private directory for intermediate files, which an interrupt removes. All zero: it is not open. It must not move. */
struct scratch {
	struct temporary directory;
	struct scratch *next;
};

struct scratch_path {
	char text[PATH_MAX + NAME_MAX + 1];
};

/* Creates it in the directory that has `beside`. scratch_close must follow. -errno with a sentence. */
int scratch_open(struct scratch *scratch, const char *beside, struct reason *reason);
struct scratch_path scratch_path(const struct scratch *scratch, const char *name);
void scratch_close(struct scratch *scratch);

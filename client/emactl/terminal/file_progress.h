/*
 * Shows a progress bar while the library makes a long copy. If the user interrupts the copy, the library removes its temporary
 * file, and then the program ends as the signal would have ended it.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "client/emactl/emactl.h"
#include "client/emactl/terminal/progress.h"

struct file_progress {
	struct progress progress;
	bool is_started;
};

void file_progress_begin(struct file_progress *copying, const struct emactl *emactl);

/* The emad_progress to give to the library, with a struct file_progress as its context. */
int file_progress_progress(void *context, uint64_t done_bytes, uint64_t total_bytes);

/* Wipes the bar. If an interrupt ended the copy, this ends the program. code: what the copy returned. */
void file_progress_end(struct file_progress *copying, int code);

/* Prints the library's error, and returns the exit status. An errno of the copy always counts as one of the output file. */
int file_progress_error(const struct emactl *emactl, int code);

/* The exit status that file_progress_error returns, without an error printed. */
int file_progress_exit_status(int code);

/* Has file_progress_end call `run` before it ends an interrupted process. NULL: nothing is called. */
void file_progress_on_interrupt(void (*run)(void *context), void *context);

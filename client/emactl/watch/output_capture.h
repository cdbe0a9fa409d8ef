/*
 * Forwards a command's output as it arrives, and keeps the last megabytes of it.
 */
#pragma once

struct output_capture;

/* Starts to forward to `target` what is written to *ret_input. -errno. */
int output_capture_begin(int target, struct output_capture **ret_capture, int *ret_input);

/*
 * Call it when the command has exited; what its background processes write later is lost. Returns the output as printed_text_clean
 * leaves it, which the caller frees. NULL if capture is NULL.
 */
char *output_capture_end(struct output_capture *capture);

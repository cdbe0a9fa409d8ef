/*
 * Builds a text with stdio, and checks for failure once, at the end.
 */
#pragma once

#include <stdio.h>

/* An open stream must not be moved, because stdio keeps pointers to `text` and `bytes`. */
struct text_stream {
	FILE *file;
	char *text;
	size_t bytes;
};

/* Opens stream->file for writing into memory. Returns 0 or -ENOMEM. */
int text_stream_open(struct text_stream *stream);

/* Closes the stream and sets *ret_text, which the caller frees. Returns 0, or -ENOMEM if any write has failed. */
int text_stream_close(struct text_stream *stream, char **ret_text);

/*
 * Builds a text with stdio, and checks for failure once, at the end.
 */
#pragma once

#include <stdio.h>

/* It must not move while it is open. */
struct text_stream {
	FILE *file;
	char *text;
	size_t bytes;
};

/* -ENOMEM. */
int text_stream_open(struct text_stream *stream);

/* The caller frees *ret_text. -ENOMEM: some write has failed. */
int text_stream_close(struct text_stream *stream, char **ret_text);

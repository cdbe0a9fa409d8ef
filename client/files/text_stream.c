/*
 * Wraps open_memstream(3). See text_stream.h.
 */
#include "client/files/text_stream.h"

#include <errno.h>
#include <stdbool.h>
#include <stdlib.h>

int text_stream_open(struct text_stream *stream)
{
	stream->text = NULL;
	stream->file = open_memstream(&stream->text, &stream->bytes);
	return stream->file ? 0 : -ENOMEM;
}

int text_stream_close(struct text_stream *stream, char **ret_text)
{
	bool has_failed = ferror(stream->file);

	has_failed |= fclose(stream->file) != 0;
	if (has_failed || !stream->text) {
		free(stream->text);
		return -ENOMEM;
	}
	*ret_text = stream->text;
	return 0;
}

/*
 * The note of an undo: any text is parsed without harm. An accepted one names runs and safe suffixes of directories,
 * and is the same after it has been written and parsed again.
 */
#include "daemon/core/store/undo_note.h"

#include <string.h>

#include "tests/fuzz/target.h"

static void again_require(const struct job_undo *undo)
{
	struct job_undo again = {.noted = NULL};
	char *text = undo_note_format(undo);

	require(text && undo_note_parse(text, &again) == 0 && again.noted_count == undo->noted_count);
	for (size_t i = 0; i < undo->noted_count; i++) {
		const struct noted_run *run = &undo->noted[i];

		require(run->id != 0 && run->version != 0);
		require(memchr(run->suffix, 0, sizeof run->suffix) && !strpbrk(run->suffix, "/.%"));
		require(again.noted[i].id == run->id && again.noted[i].version == run->version);
		require(strcmp(again.noted[i].suffix, run->suffix) == 0);
	}
	free(again.noted);
	free(text);
}

int LLVMFuzzerTestOneInput(const uint8_t *data, size_t size)
{
	struct job_undo undo = {.noted = NULL};
	char *text = strndup(size ? (const char *)data : "", size);
	int code;

	require(text != NULL);
	code = undo_note_parse(text, &undo);
	require(code == 0 ? undo.noted_count > 0 : code == STATUS_ECORRUPT && !undo.noted);
	if (code == 0)
		again_require(&undo);
	free(undo.noted);
	free(text);
	return 0;
}

/*
 * Brings a local Hugging Face folder to a published version: begins with the newest complete version before it, or with what
 * the folder has already, and adds all differences since. The folder's .weight_sync/state.json says which version it has, as
 * SGLang's /pull_weights writes it.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "client/emad.h"
#include "proto/wire/status.h"

struct folder_apply_info {
	uint64_t before, version; /* the folder's versions before and after; before 0: there was none */
	uint64_t base;            /* the version that differences were added to */
	uint64_t file_bytes;
	bool was_damaged; /* the local weights were damaged, and were not used */
};

/*
 * number: the version that is wanted; 0: the newest. Does nothing if the folder has that version. Afterwards the folder is
 * whole, with every checksum compared; after a failure it is as it was. -EEXIST: the folder has other things in it; -ENOENT,
 * STATUS_ECORRUPT, -errno, each with a sentence.
 */
int folder_apply(const char *published, uint64_t number, const char *to, emad_progress *progress, void *context,
                 struct folder_apply_info *ret_info, struct reason *reason);

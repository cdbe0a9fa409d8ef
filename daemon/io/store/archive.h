/*
 * Averages that are archived along the way, each in a file of its step: "snapshots/run42/net/ema/....safetensors". See
 * daemon/core/store/archive.h.
 *
 * A file is written under another name, synchronised, renamed, and its directory synchronised: under its name there is a
 * whole file or none.
 */
#pragma once

#include "daemon/io/store/directory.h"

struct file_order;

/* FILE_ARCHIVE, FILE_UNARCHIVE: each item has its own status and sentence. Return 0. */
int files_archive_write(const struct files_place *place, struct file_order *order);
int files_archive_back(const struct files_place *place, struct file_order *order);

/* All items come back with STATUS_ESHUTDOWN. */
void files_archive_refuse(struct file_order *order);

/* Whether a directory below "snapshots/MODEL" has averages of a profile, also such as were set aside: "ema.old-1790000000". */
bool files_archive_has(const char *name, const char *profile);

/* Removes the archived averages of the order's profiles. The directory must be open, and is another one afterwards. */
void files_archive_remove(const struct files_place *place, struct files_directory *directory, const struct file_order *order);

/*
 * What lies on disk of a model, and the marks of generations that stay, for the thread of files.c. Reads, but for the
 * marks, and looks at sizes and at manifests, not at the averages themselves.
 */
#pragma once

#include "daemon/io/store/place.h"

struct file_order;

/* Does a FILE_LIST: order->listing. Directories that are not there are empty. -errno, -ENOMEM. */
int files_list(const struct files_place *place, struct file_order *order);

/* Does a FILE_MARK, also if the generation is marked, or not, already. STATUS_ENOVERSION with the steps that there are. */
int files_mark(const struct files_place *place, struct file_order *order);

/* Does a FILE_LOOK: -ENOENT where the generation is not there, or lacks a file. */
int files_look(const struct files_place *place, struct file_order *order);

/*
 * An operand of a command: an average that the daemon holds, or a safetensors file. Both are a list of tensors and their bytes,
 * which are read a chunk at a time.
 *
 * The user types MODEL, MODEL:PROFILE, or a file. It is a file if the text ends in ".safetensors", begins with "/", "./" or
 * "../", or names a regular file that exists.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "client/emactl/emactl.h"
#include "client/files/input_file.h"
#include "proto/wire/limits.h"

struct model_or_file {
	const char *text; /* borrowed; as the user typed it */
	bool is_file;
	char model[MODEL_NAME_BYTES_MAX + 1]; /* "" for a file */
	const char *profile;                  /* borrowed from text; NULL: the model's first */
	struct input_file source;                 /* of a file */
	struct safetensors *owned;            /* owned; the header of a file, or NULL */
	struct emad_view *view;               /* owned; NULL for a file */
	struct emad_view_info info;           /* of the view */
	const struct safetensors *contents;   /* the tensors, borrowed from owned or view */
};

/* Whether a text means a file. */
bool model_or_file_is_file(const char *text);

/*
 * Splits MODEL[:PROFILE] at its last colon. *ret_profile is NULL, or points into text. A model's name may have a colon, too: if
 * the daemon has no such profile, but a model of the whole name, that model is meant. EX_USAGE with the error printed.
 */
int model_or_file_split(const struct emactl *emactl, struct emad_client *client, const char *text,
                        char model[MODEL_NAME_BYTES_MAX + 1], const char **ret_profile);

/*
 * Checks how some operands are written, and connects to the daemon if one of them is a model; else *ret_client is NULL. An exit
 * status with the error printed.
 */
int model_or_file_connect(const struct emactl *emactl, char *const *texts, unsigned count, struct emad_client **ret_client);

/*
 * Opens an operand. client: needed for models alone. tensor: the only one that is wanted, so that no others come from another
 * host; NULL: all. An exit status with the error printed; call model_or_file_close then, too.
 */
int model_or_file_open(const struct emactl *emactl, struct model_or_file *operand, const char *text, const char *tensor,
                       struct emad_client *client);
void model_or_file_close(struct model_or_file *operand);

/*
 * Checks that this daemon has the whole model. A model that several nodes average lies in parts at their daemons. 0: this is the
 * whole, or a part will do (--part); else an exit status with the error printed.
 */
int model_or_file_check_whole(const struct emactl *emactl, struct emad_view *view, const char *model, bool will_part_do);

/* Copies bytes of the image or file. Those of an image are right only if model_or_file_check says so afterwards. */
int model_or_file_read(struct model_or_file *operand, uint64_t offset, void *bytes, size_t byte_count, struct reason *reason);

/* 0 when everything read so far belongs to one version. STATUS_EREVOKED. */
int model_or_file_check(struct model_or_file *operand, struct reason *reason);

/* Finds a tensor by its name. NULL: there is none, the printed error names the nearest, and *ret_status is the exit status. */
const struct safetensors_entry *model_or_file_find(const struct emactl *emactl, const struct model_or_file *operand, const char *name,
                                                   int *ret_status);

/* The operand for programs: an object with model, profile, version and step, or with file. */
json_t *model_or_file_answer(const struct model_or_file *operand);

/* Prints the operand for people: "run42/net:ema, version 7, step 1200". */
void model_or_file_print(const struct model_or_file *operand);

/*
 * Names: what a model, a profile and a tensor may be called, and canonical tensor names.
 *
 * Names reach file names, logs, JSON and terminals, so they are checked once, here, where they enter.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include "proto/wire/status.h"

/*
 * A model: 1..RUN_NAME_BYTES_MAX bytes, not counting "@run-ID" and "@STEP", of [A-Za-z0-9._@+=:,-], blanks, and characters of any script that can be seen, in
 * parts divided by '/', no part empty, "." or "..", or with a blank at an end. The last is no
 * ':'. STATUS_ENAME with a sentence that shows the name (made printable) and what is wrong.
 */
int model_name_check(const char *name, size_t bytes, struct reason *reason);

/* A profile: 1..PROFILE_NAME_BYTES_MAX bytes of [A-Za-z0-9._@+-], not "." or "..". */
int profile_name_check(const char *name, size_t bytes, struct reason *reason);

/* A tensor: 1..TENSOR_NAME_BYTES_MAX bytes of UTF-8 without control characters; not "__metadata__". */
int tensor_name_check(const char *name, size_t bytes, struct reason *reason);

/*
 * Writes the canonical form of a tensor's name: the dotted parts that wrappers add ("module", "_orig_mod",
 * "_fsdp_wrapped_module", "_checkpoint_wrapped_module") are left out wherever they occur. A name made of such parts
 * alone stays as it is. Returns the bytes written without the terminating NUL, which is always written;
 * capacity must be at least bytes + 1.
 */
size_t tensor_name_canonical(const char *name, size_t bytes, char *ret_name, size_t capacity);

/* Whether a part of a name is one of those. */
bool tensor_name_is_wrapper(const char *part, size_t bytes);

/*
 * The bytes of a tensor's name without the box behind it, by which a daemon that has a part of a tensor says which one:
 * "w[4:8,0:16 of 12,16]". All of them where there is none.
 */
size_t tensor_name_whole_bytes(const char *name);

/* Whether the name of a file or a value has this ending, and something in front of it. */
bool name_ends(const char *name, const char *end);

/*
 * The bytes of a character beyond ASCII that is seen, else 0: not one that steers a terminal, and no blank that looks like others
 * or like nothing (U+00A0, U+00AD, U+200B to U+200F but for the two joiners that scripts need, U+2028, U+2029, U+2060 to U+206F,
 * U+FEFF).
 */
size_t seen_character_bytes(const char *text, size_t left);

/* 1 when the bytes are well-formed UTF-8 (no surrogates, no overlong forms), else 0. */
int utf8_check(const char *text, size_t bytes);

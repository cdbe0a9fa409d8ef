/*
 * Mistyped words: the nearest known one, so that an error can say what was probably meant.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

enum { NEAREST_BYTES_MAX = 64 }; /* of a word; what is behind is not compared */

/* Levenshtein's distance: letters to change, add or drop. */
unsigned edit_distance(const char *a, const char *b);

/* Whether a name begins with the word in any case, or differs by two swapped letters, or in at most a third of them. */
bool nearest_is_close(const char *word, const char *name);

/* The nearest of the names that are close, or NULL. `names` ends with NULL. One that begins with the word is nearest. */
const char *nearest_close(const char *word, const char *const *names);

/* " did you mean 'NAME'?", or "" if the name is NULL or empty. */
struct nearest_hint {
	char text[NEAREST_BYTES_MAX + 24];
};
struct nearest_hint nearest_hint(const char *name);

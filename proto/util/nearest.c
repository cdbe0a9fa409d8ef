/*
 * Computes edit distances. See nearest.h.
 */
#include "proto/util/nearest.h"

#include <ctype.h>
#include <limits.h>
#include <stdio.h>
#include <string.h>

unsigned edit_distance(const char *a, const char *b)
{
	size_t a_bytes = strnlen(a, NEAREST_BYTES_MAX), b_bytes = strnlen(b, NEAREST_BYTES_MAX);
	unsigned row[NEAREST_BYTES_MAX + 1];

	for (unsigned j = 0; j <= b_bytes; j++)
		row[j] = j;
	for (size_t i = 0; i < a_bytes; i++) {
		unsigned diagonal = row[0];

		row[0] = (unsigned)i + 1;
		for (size_t j = 0; j < b_bytes; j++) {
			unsigned change = diagonal + (a[i] != b[j]), add = row[j] + 1, drop = row[j + 1] + 1;

			diagonal = row[j + 1];
			row[j + 1] = change < add ? change : add;
			row[j + 1] = row[j + 1] < drop ? row[j + 1] : drop;
		}
	}
	return row[b_bytes];
}

bool nearest_is_close(const char *word, const char *name)
{
	const size_t bytes = strlen(word);
	size_t same = 0;

	while (word[same] && tolower((unsigned char)word[same]) == tolower((unsigned char)name[same]))
		same++;
	if (same == bytes)
		return bytes > 0;
	if (name[same] && word[same] == name[same + 1] && word[same + 1] == name[same] &&
	    strcmp(word + same + 2, name + same + 2) == 0)
		return true;
	return edit_distance(word, name) <= (bytes < NEAREST_BYTES_MAX ? bytes : NEAREST_BYTES_MAX) / 3;
}

const char *nearest_close(const char *word, const char *const *names)
{
	unsigned nearest_distance = UINT_MAX;
	const char *nearest = NULL;

	for (; *names; names++) {
		unsigned distance = word[0] && strncmp(word, *names, strlen(word)) == 0 ? 0 : edit_distance(word, *names);

		if (distance < nearest_distance && nearest_is_close(word, *names)) {
			nearest_distance = distance;
			nearest = *names;
		}
	}
	return nearest;
}

struct nearest_hint nearest_hint(const char *name)
{
	struct nearest_hint hint = {""};

	if (name && *name)
		(void)snprintf(hint.text, sizeof hint.text, " did you mean '%.*s'?", NEAREST_BYTES_MAX, name);
	return hint;
}

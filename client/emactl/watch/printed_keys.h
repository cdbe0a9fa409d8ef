/*
 * Lists the keys in a clean text (printed_text.h): those of JSON and Python dicts at any depth, or if there are none,
 * the labels in "loss: 0.4" and "loss=0.4". Pure.
 */
#pragma once

#include <stdbool.h>

enum { PRINTED_KEY_COUNT_MAX = 16, PRINTED_KEY_BYTES_MAX = 40 };

struct printed_keys {
	unsigned count;
	bool has_more;
	char names[PRINTED_KEY_COUNT_MAX][PRINTED_KEY_BYTES_MAX + 1]; /* each once, cut to fit */
};

void printed_keys_find(const char *text, struct printed_keys *ret_keys);

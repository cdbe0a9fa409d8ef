/*
 * Counts, sizes and times as people write them: "1e5", "8G", "8 GiB", "1.5GB", "10m", "1h30min". Settings, arguments and the
 * Python package read them here, so that a text means the same everywhere.
 *
 * K, M, G and T are powers of 1024, with or without "i", "iB" or "B" behind them. Units may be in any letter case.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

enum quantity {
	QUANTITY_COUNT,
	QUANTITY_BYTES,
	QUANTITY_TIME_MS, /* a number without a unit is seconds */
};

/*
 * Reads the whole text. What is finer than a byte or a millisecond is rounded up, and a count must be whole. -EINVAL: it is
 * none of the kind; -ERANGE: it is too large. *ret_value is untouched then.
 */
int quantity_parse(enum quantity kind, const char *text, uint64_t *ret_value);

/* With the largest unit that keeps it whole: "512M", "10min". */
void quantity_format(enum quantity kind, uint64_t value, char *text, size_t capacity);

struct quantity_text {
	char text[24];
};

/* A rounded size for people: "0.3 MiB", "1.5 GiB". */
struct quantity_text quantity_size(uint64_t bytes);

/* Whether a whole number may have been meant as thousands: "1.000", "16.384". No count is read from it. */
bool quantity_is_ambiguous(const char *text);

/* What a sentence about a wrong number says besides: a hint at the comma in "0,9999" or "10,000", or at the point in "1.000". */
const char *quantity_hint(const char *text);

/*
 * Writes numbers as short texts, for people and for programs. Pure, and independent of the locale.
 *
 * Texts are returned by value, so that they can stand in an argument list: printf("%s", format_bytes(n).text).
 */
#pragma once

#include <stdint.h>

struct formatted {
	char text[48];
};

/* "0 B", "17 B", "1.5 KiB", "12.0 MiB", "1.25 TiB". */
struct formatted format_bytes(uint64_t bytes);

/* "314", "25.6 M", "1.3 G": plain up to 99,999. */
struct formatted format_count(uint64_t count);

/* "1 tensor", "314 tensors". */
struct formatted format_counted(uint64_t count, const char *noun);

/* "42 us", "3.1 ms", "3.2 s", "4 min 12 s", "3 h 5 min", "12 d 4 h". */
struct formatted format_duration_us(uint64_t duration_us);

/* "3.2 s ago", or "never" for then_us = 0. A time in the future (clocks that differ) is "now". */
struct formatted format_age_us(uint64_t now_us, uint64_t then_us);

/* The value with the given number of significant digits; "inf" and "nan" in words. */
struct formatted format_real(double value, int digits);

/*
 * A finite double as a JSON number with the fewest digits that read back as the same double, always with a point or an
 * exponent ("0.0"), so that it stays a real number for every reader. "null" for what JSON cannot hold.
 */
struct formatted format_json_real(double value);

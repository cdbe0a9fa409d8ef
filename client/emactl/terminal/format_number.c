/*
 * Formats numbers, mostly with three significant digits: people need no more to compare them, and --json has the exact numbers.
 */
#include "client/emactl/terminal/format_number.h"

#include <inttypes.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { REAL_DIGITS_MAX = 17 }; /* enough for any double */

/* Divides the number by base until three significant digits are enough. Rounding never makes "1024 KiB" of it. */
static struct formatted format_scaled(uint64_t number, double base, const char *const *units, size_t unit_count)
{
	struct formatted figure;
	double value = (double)number;
	size_t unit = 0;

	while (value >= base - 0.5 && unit + 1 < unit_count) {
		value /= base;
		unit++;
	}
	if (unit == 0)
		snprintf(figure.text, sizeof(figure.text), "%" PRIu64 "%s", number, units[0]);
	else
		snprintf(figure.text, sizeof(figure.text), "%.*f%s", value < 9.995 ? 2 : value < 99.95 ? 1 : 0, value,
		         units[unit]);
	return figure;
}

struct formatted format_bytes(uint64_t bytes)
{
	static const char *const UNITS[] = {" B", " KiB", " MiB", " GiB", " TiB", " PiB", " EiB"};

	return format_scaled(bytes, 1024, UNITS, sizeof(UNITS) / sizeof(UNITS[0]));
}

struct formatted format_count(uint64_t count)
{
	static const char *const UNITS[] = {"", " k", " M", " G", " T", " P", " E"};
	struct formatted figure;

	if (count > 99999)
		return format_scaled(count, 1000, UNITS, sizeof(UNITS) / sizeof(UNITS[0]));
	snprintf(figure.text, sizeof(figure.text), "%" PRIu64, count);
	return figure;
}

/* Writes two neighbouring units, as "4 min 12 s". The second one is left out if it is zero. */
static struct formatted format_two_units(uint64_t large, const char *large_unit, uint64_t small, const char *small_unit)
{
	struct formatted figure;

	if (small)
		snprintf(figure.text, sizeof(figure.text), "%" PRIu64 " %s %" PRIu64 " %s", large, large_unit, small,
		         small_unit);
	else
		snprintf(figure.text, sizeof(figure.text), "%" PRIu64 " %s", large, large_unit);
	return figure;
}

struct formatted format_counted(uint64_t count, const char *noun)
{
	struct formatted result;

	snprintf(result.text, sizeof(result.text), "%" PRIu64 " %s%s", count, noun, count == 1 ? "" : "s");
	return result;
}

struct formatted format_duration_us(uint64_t duration_us)
{
	const uint64_t seconds = duration_us / 1000000;
	const double value_us = (double)duration_us;
	struct formatted figure;

	if (seconds >= 86400)
		return format_two_units(seconds / 86400, "d", seconds % 86400 / 3600, "h");
	if (seconds >= 3600)
		return format_two_units(seconds / 3600, "h", seconds % 3600 / 60, "min");
	if (seconds >= 60)
		return format_two_units(seconds / 60, "min", seconds % 60, "s");
	if (duration_us < 1000)
		snprintf(figure.text, sizeof(figure.text), "%" PRIu64 " us", duration_us);
	else if (duration_us < 999500)
		snprintf(figure.text, sizeof(figure.text), "%.*f ms", duration_us < 10000 ? 1 : 0, value_us / 1e3);
	else
		snprintf(figure.text, sizeof(figure.text), "%.1f s", value_us / 1e6);
	return figure;
}

struct formatted format_age_us(uint64_t now_us, uint64_t then_us)
{
	struct formatted figure;

	if (then_us == 0) {
		snprintf(figure.text, sizeof(figure.text), "never");
	} else if (then_us >= now_us) {
		snprintf(figure.text, sizeof(figure.text), "now");
	} else {
		figure = format_duration_us(now_us - then_us);
		strcat(figure.text, " ago");
	}
	return figure;
}

struct formatted format_real(double value, int digits)
{
	struct formatted figure;

	snprintf(figure.text, sizeof(figure.text), "%.*g", digits < REAL_DIGITS_MAX ? digits : REAL_DIGITS_MAX, value);
	return figure;
}

struct formatted format_json_real(double value)
{
	/* %.15g finds shorter texts of normal doubles by itself, but not those of subnormal ones. */
	int digits = fpclassify(value) == FP_SUBNORMAL ? 1 : 15;
	struct formatted figure;

	if (!isfinite(value)) {
		snprintf(figure.text, sizeof(figure.text), "null");
		return figure;
	}
	do
		snprintf(figure.text, sizeof(figure.text), "%.*g", digits, value);
	while (digits++ < REAL_DIGITS_MAX && strtod(figure.text, NULL) != value);
	if (!strpbrk(figure.text, ".e"))
		strcat(figure.text, ".0");
	return figure;
}

/*
 * Reads numbers and the units behind them. See quantity.h.
 */
#include "proto/util/quantity.h"

#include <errno.h>
#include <inttypes.h>
#include <math.h>
#include <stdbool.h>
#include <stdio.h>
#include <string.h>

#include "proto/util/number.h"

struct unit {
	const char *name;  /* as it is printed */
	const char *words; /* as it may be written, divided by blanks, in small letters */
	uint64_t factor;
};

/* The largest first; printing ends at a factor of 1, so that what stands behind it is only read. */
static const struct unit COUNT_UNITS[] = { { "", "", 1 }, { NULL, NULL, 0 } };
static const struct unit BYTE_UNITS[] = {
	{ "T", "t tb ti tib", UINT64_C(1) << 40 },
	{ "G", "g gb gi gib", UINT64_C(1) << 30 },
	{ "M", "m mb mi mib", UINT64_C(1) << 20 },
	{ "K", "k kb ki kib", UINT64_C(1) << 10 },
	{ "", "b byte bytes", 1 },
	{ NULL, NULL, 0 },
};
static const struct unit TIME_UNITS[] = {
	{ "d", "d day days", 86400000 },
	{ "h", "h hr hour hours", 3600000 },
	{ "min", "m min minute minutes", 60000 },
	{ "s", "s sec second seconds", 1000 },
	{ "ms", "ms msec", 1 },
	{ NULL, "w week weeks", 7 * 86400000 },
	{ NULL, NULL, 0 },
};

static const struct unit *units_of(enum quantity kind)
{
	return kind == QUANTITY_BYTES ? BYTE_UNITS : kind == QUANTITY_TIME_MS ? TIME_UNITS : COUNT_UNITS;
}

static bool is_letter(char c)
{
	return (c >= 'a' && c <= 'z') || (c >= 'A' && c <= 'Z');
}

/* The factor of a unit of so many letters; 0 for an unknown one. */
static uint64_t factor_find(enum quantity kind, const char *text, size_t count)
{
	char word[16];

	if (count >= sizeof(word))
		return 0;
	for (size_t i = 0; i < count; i++)
		word[i] = text[i] >= 'A' && text[i] <= 'Z' ? (char)(text[i] - 'A' + 'a') : text[i];
	for (const struct unit *unit = units_of(kind); unit->words; unit++) {
		for (const char *at = unit->words; *at; at += strcspn(at, " "), at += *at == ' ') {
			if (strcspn(at, " ") == count && memcmp(at, word, count) == 0)
				return unit->factor;
		}
	}
	return 0;
}

/* How many characters the number at text has: "1.5" of "1.5e", "1e5" of "1e5". */
static size_t number_bytes(const char *text)
{
	size_t bytes = strspn(text, "0123456789.");

	if (bytes > 0 && (text[bytes] == 'e' || text[bytes] == 'E')) {
		const size_t sign = text[bytes + 1] == '+' || text[bytes + 1] == '-';
		const size_t digits = strspn(text + bytes + 1 + sign, "0123456789");

		bytes += digits > 0 ? 1 + sign + digits : 0;
	}
	return bytes;
}

/* Whole numbers of up to 64 bits exactly, others as a double. */
static int number_scale(const char *text, size_t bytes, uint64_t factor, bool is_whole, uint64_t *ret_value)
{
	char copy[NUMBER_BYTES_MAX];
	uint64_t number = 0;
	double real;
	size_t i;

	for (i = 0; i < bytes && number_is_digit(text[i]); i++) {
		if (__builtin_mul_overflow(number, UINT64_C(10), &number) ||
		    __builtin_add_overflow(number, (uint64_t)(text[i] - '0'), &number))
			return -ERANGE;
	}
	if (i == bytes)
		return __builtin_mul_overflow(number, factor, ret_value) ? -ERANGE : 0;
	if (bytes >= sizeof(copy))
		return -EINVAL;
	memcpy(copy, text, bytes);
	copy[bytes] = '\0';
	if (!number_parse(copy, &real) || (is_whole && real != floor(real)))
		return -EINVAL;
	real = ceil(real * (double)factor);
	if (!(real < 0x1p63))
		return -ERANGE;
	*ret_value = (uint64_t)real;
	return 0;
}

int quantity_parse(enum quantity kind, const char *text, uint64_t *ret_value)
{
	uint64_t sum = 0, part = 0, factor;
	bool is_first = true;

	text += strspn(text, " ");
	if (kind == QUANTITY_COUNT && quantity_is_ambiguous(text))
		return -EINVAL;
	do {
		const size_t bytes = number_bytes(text);
		const char *unit = text + bytes + strspn(text + bytes, " ");
		size_t letters = 0;
		int code;

		while (is_letter(unit[letters]))
			letters++;
		factor = letters > 0 ? factor_find(kind, unit, letters) : kind == QUANTITY_TIME_MS ? 1000 : 1;
		/* "1h30" may be minutes or seconds: only a number alone needs no unit. */
		if (bytes == 0 || factor == 0 || (letters == 0 && !is_first))
			return -EINVAL;
		code = number_scale(text, bytes, factor, kind == QUANTITY_COUNT, &part);
		if (code)
			return code;
		if (__builtin_add_overflow(sum, part, &sum))
			return -ERANGE;
		text = unit + letters + strspn(unit + letters, " ");
		is_first = false;
	} while (*text && kind == QUANTITY_TIME_MS);
	if (*text)
		return -EINVAL;
	*ret_value = sum;
	return 0;
}

void quantity_format(enum quantity kind, uint64_t value, char *text, size_t capacity)
{
	const struct unit *unit = units_of(kind);

	while (unit->factor > 1 && (value == 0 || value % unit->factor != 0))
		unit++;
	snprintf(text, capacity, "%" PRIu64 "%s", value / unit->factor, unit->name);
}

bool quantity_is_ambiguous(const char *text)
{
	const size_t digits = strspn(text, "0123456789"), more = text[digits] == '.' ? strspn(text + digits + 1, "0123456789") : 0;

	return digits >= 1 && digits <= 3 && *text != '0' && more == 3 && text[digits + 4] != 'e' && text[digits + 4] != 'E';
}

const char *quantity_hint(const char *text)
{
	if (quantity_is_ambiguous(text))
		return " (if the '.' is a thousands separator, remove it)";
	for (const char *comma = strchr(text, ','); comma; comma = strchr(comma + 1, ',')) {
		if (comma > text && number_is_digit(comma[-1]) && number_is_digit(comma[1]))
			return " (numbers are written without commas: 0.9999, 10000)";
	}
	return "";
}

struct quantity_text quantity_size(uint64_t bytes)
{
	const double mebibytes = (double)bytes / (1024 * 1024);
	struct quantity_text size;

	if (mebibytes < 1024)
		snprintf(size.text, sizeof size.text, "%.1f MiB", mebibytes);
	else
		snprintf(size.text, sizeof size.text, "%.1f GiB", mebibytes / 1024);
	return size;
}

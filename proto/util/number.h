/*
 * Decimal numbers as they stand in specifications. The host program of the library may have set a locale whose decimal
 * point is a comma: nothing here depends on it.
 */
#pragma once

#include <locale.h>
#include <stdbool.h>
#include <stdint.h>

enum {
	NUMBER_BYTES_MAX = 40,       /* of a number as it is printed: at most "-1.2345678901234567e-308" and its NUL */
	NUMBER_TEXT_BYTES_MAX = 256, /* of a text that is read as one */
};

/* The locale C, for strtod_l and the like. It is never freed. */
locale_t number_locale(void);

/* In any locale. */
static inline bool number_is_digit(char c)
{
	return c >= '0' && c <= '9';
}

/*
 * A decimal number that fills the text, such as ".9999" or "1e5"; nothing else (no "inf", no "0x1p-1").
 * Too large a number is read as infinity. False otherwise, *ret_number untouched.
 */
bool number_parse(const char *text, double *ret_number);

/* Reads decimal digits, and moves *text past them. False: there are none, or they mean too much, and give UINT64_MAX. */
bool number_scan(const char **text, uint64_t *ret_number);

/* The fewest digits that parse back to the same double; whole numbers up to 1e15 in full; "inf" for infinity. */
void number_format(double number, char text[static NUMBER_BYTES_MAX]);

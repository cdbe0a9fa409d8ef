/*
 * See percent.h.
 */
#include "proto/util/percent.h"

#include <ctype.h>
#include <stdlib.h>

bool percent_decode(char *text)
{
	bool is_valid = true;
	char *to = text;

	for (const char *at = text; *at; at++) {
		const bool is_escape = at[0] == '%' && isxdigit((unsigned char)at[1]) && isxdigit((unsigned char)at[2]);
		const long byte = is_escape ? strtol((const char[]){at[1], at[2], '\0'}, NULL, 16) : 0;

		is_valid &= byte != 0 || *at != '%';
		*to++ = (char)(byte ? byte : *at);
		at += byte ? 2 : 0;
	}
	*to = '\0';
	return is_valid;
}

/*
 * See csv.h.
 */
#include "client/emactl/terminal/csv.h"

#include <stdbool.h>
#include <string.h>

/* A control character would end the row, or command a terminal. */
static char shown(char character)
{
	return (char)(character && ((unsigned char)character < ' ' || character == 0x7f) ? ' ' : character);
}

/*
 * Spreadsheets run a cell that begins with one of "=+-@" as a formula, also between quotes, and in some locales a ';'
 * begins a cell. Whoever may push chooses the text, so each such place gets a '.
 */
void csv_text_write(const char *text, FILE *stream)
{
	const bool is_quoted = strpbrk(text, ",\"; ");

	(void)fputs(is_quoted ? "\"" : "", stream);
	for (const char *at = text; *at; at++) {
		const char *first = at;

		while (shown(*first) == ' ' || *first == '"')
			first++;
		if ((at == text || at[-1] == ';') && *first && strchr("=+-@", *first))
			(void)fputc('\'', stream);
		if (*at == '"')
			(void)fputc('"', stream);
		(void)fputc(shown(*at), stream);
	}
	(void)fputs(is_quoted ? "\"" : "", stream);
}

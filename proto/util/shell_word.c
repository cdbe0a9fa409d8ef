/*
 * Quotes a word by the rules of the POSIX shell. See shell_word.h.
 */
#include "proto/util/shell_word.h"

#include <string.h>

static const char *quote_choose(const char *text)
{
	static const char PLAIN[] = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ0123456789@%+=:,./_-";

	if (text[0] && !text[strspn(text, PLAIN)])
		return "";
	/* A shell interprets these characters even between double quotes. */
	return strpbrk(text, "\"\\$`!") ? "'" : "\"";
}

struct shell_word shell_word(const char *text)
{
	static const char APOSTROPHE[] = "'\\''";
	const char *quote = quote_choose(text);
	struct shell_word word;
	char *end = stpcpy(word.text, quote);

	for (; *text && end + sizeof(APOSTROPHE) < word.text + sizeof(word.text); text++) {
		if (*text == *quote)
			end = stpcpy(end, APOSTROPHE);
		else
			*end++ = *text;
	}
	memcpy(end, quote, strlen(quote) + 1);
	return word;
}

/*
 * Appends warnings to a buffer of fixed size, so that adding one cannot fail. See warnings.h.
 */
#include "client/files/warnings.h"

#include "proto/wire/status.h"

#include <stdarg.h>
#include <stdio.h>
#include <string.h>

void warnings_add(struct warnings *warnings, const char *format, ...)
{
	char text[sizeof(struct reason) + 1];
	struct reason line;
	va_list arguments;
	size_t used;

	if (!warnings)
		return;
	va_start(arguments, format);
	(void)vsnprintf(text, sizeof(text), format, arguments);
	va_end(arguments);
	/* A path may contain invalid UTF-8. reason_set makes the text valid. */
	reason_set(&line, 0, "%s", text);
	used = strlen(warnings->text);
	if (strstr(warnings->text, line.text) || used + 1 + strlen(line.text) >= sizeof(warnings->text))
		return;
	(void)snprintf(warnings->text + used, sizeof(warnings->text) - used, "%s%s", used > 0 ? "\n" : "", line.text);
}

void warnings_add_all(struct warnings *warnings, const char *lines)
{
	while (*lines) {
		const size_t bytes = strcspn(lines, "\n");

		warnings_add(warnings, "%.*s", (int)bytes, lines);
		lines += bytes + (lines[bytes] == '\n');
	}
}

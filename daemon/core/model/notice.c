/*
 * See notice.h.
 */
#include "daemon/core/model/notice.h"

#include <stdarg.h>
#include <string.h>

#include "proto/wire/status.h"

void notice_add(struct notice *notice, enum notice_kind kind, const char *format, ...)
{
	char *text = kind == NOTICE_LOST ? notice->warning : notice->report;
	size_t used;
	va_list arguments;

	if (notice->epoch != 0)
		*notice = (struct notice){.epoch = 0};
	used = strlen(text);
	if (used + 16 > sizeof notice->report)
		return;
	if (used > 0)
		used = (size_t)(stpcpy(text + used, "; ") - text);
	va_start(arguments, format);
	(void)sentence_print(text + used, sizeof notice->report - used, format, arguments);
	va_end(arguments);
}

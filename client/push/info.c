/*
 * Keeps the facts about a trainer, and tells them. See info.h.
 */
#include "client/push/info.h"

#include <stdarg.h>
#include <stdio.h>
#include <string.h>

void info_claimed(struct info *info, const struct registration *registration, bool is_again)
{
	pthread_mutex_lock(&info->lock);
	info->run = registration->average_id;
	info->facts.resumed = registration->resumed;
	info->facts.last_step = registration->last_step;
	info->facts.updates = registration->updates;
	info->facts.version = registration->version;
	info->facts.epoch = registration->epoch;
	info->facts.payload_bytes = registration->manifest->stage_bytes;
	info->facts.restart_count += is_again;
	memcpy(info->facts.report, registration->report, sizeof(info->facts.report));
	memcpy(info->warning, registration->warning, sizeof(info->warning));
	pthread_mutex_unlock(&info->lock);
}

void info_warning(struct info *info, struct text warning)
{
	pthread_mutex_lock(&info->lock);
	client_text_copy(warning, info->warning, sizeof(info->warning));
	pthread_mutex_unlock(&info->lock);
}

void info_report(struct info *info, const char *format, ...)
{
	va_list arguments;
	size_t used;

	pthread_mutex_lock(&info->lock);
	used = strlen(info->facts.report);
	va_start(arguments, format);
	vsnprintf(info->facts.report + used, sizeof(info->facts.report) - used, format, arguments);
	va_end(arguments);
	pthread_mutex_unlock(&info->lock);
}

void info_lost(struct info *info)
{
	pthread_mutex_lock(&info->lock);
	info->facts.lost_count++;
	pthread_mutex_unlock(&info->lock);
}

void info_skipped(struct info *info)
{
	pthread_mutex_lock(&info->lock);
	info->facts.skipped_count++;
	pthread_mutex_unlock(&info->lock);
}

void info_coalesced(struct info *info, uint64_t count)
{
	pthread_mutex_lock(&info->lock);
	info->facts.coalesced_count = count;
	pthread_mutex_unlock(&info->lock);
}

/*
 * Keeps the facts about a trainer, and tells them. See info.h.
 */
#include "client/push/info.h"

#include <inttypes.h>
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
	info->refused_before = info->refused_count;
	info->partial_before = info->partial_count;
	info->reported_count = 0;
	memcpy(info->facts.report, registration->report, sizeof(info->facts.report));
	memcpy(info->warning, registration->warning, sizeof(registration->warning));
	/* The Python package knows this warning by its first words, and then does not speak of a restart. */
	if (is_again && registration->was_removed && !registration->resumed)
		snprintf(info->warning, sizeof(info->warning),
			 "the run was removed while this job was training, so a new EMA starts from the current "
			 "weights. To remove it for good, stop the job first");
	pthread_mutex_unlock(&info->lock);
}

void info_warning(struct info *info, struct text warning)
{
	pthread_mutex_lock(&info->lock);
	client_text_copy(warning, info->warning, sizeof(info->warning));
	pthread_mutex_unlock(&info->lock);
}

void info_ignored(struct info *info, uint64_t step)
{
	pthread_mutex_lock(&info->lock);
	/* The Python package has its own advice, and skips this warning by its first words. */
	if (!info->has_ignored)
		snprintf(info->warning, sizeof(info->warning),
		         "ignored push: the EMA has reached step %" PRIu64 " already. For a new run, open the trainer "
		         "with resume = EMAD_RESUME_NEVER. To resume from a saved EMA, open it with rewind = "
		         "EMAD_REWIND_RESTORE and the saved step as start_step, and then call emad_seed",
		         step);
	info->has_ignored = true;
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

/* Under the lock. */
static void miss(struct info *info, uint64_t *count, uint64_t step)
{
	++*count;
	if (step > info->missed_step)
		info->missed_step = step;
}

void info_lost(struct info *info, uint64_t step)
{
	pthread_mutex_lock(&info->lock);
	info->facts.lost_count++;
	info->failed_step = step;
	miss(info, &info->lost_count, step);
	pthread_mutex_unlock(&info->lock);
}

void info_skipped(struct info *info, uint64_t step)
{
	pthread_mutex_lock(&info->lock);
	miss(info, &info->facts.skipped_count, step);
	pthread_mutex_unlock(&info->lock);
}

void info_omitted(struct info *info, uint64_t step, bool is_skipped)
{
	pthread_mutex_lock(&info->lock);
	if (step != info->failed_step)
		miss(info, is_skipped ? &info->facts.skipped_count : &info->lost_count, step);
	info->failed_step = 0;
	pthread_mutex_unlock(&info->lock);
}

void info_withheld(struct info *info, uint64_t step)
{
	pthread_mutex_lock(&info->lock);
	miss(info, &info->withheld_count, step);
	pthread_mutex_unlock(&info->lock);
}

void info_forgotten(struct info *info, uint64_t count)
{
	pthread_mutex_lock(&info->lock);
	info->lost_count += count;
	pthread_mutex_unlock(&info->lock);
}

void info_answered(struct info *info, const struct reply *reply)
{
	pthread_mutex_lock(&info->lock);
	info->facts.coalesced_count = reply->coalesced;
	info->refused_count = info->refused_before + reply->refused;
	info->partial_count = info->partial_before + reply->partial;
	pthread_mutex_unlock(&info->lock);
}

bool info_unreported(struct info *info, struct request *request)
{
	bool is_unreported;

	pthread_mutex_lock(&info->lock);
	request_set(request, count, info->lost_count + info->facts.skipped_count);
	request_set(request, step, info->missed_step);
	request_set(request, updates, info->withheld_count);
	is_unreported = request->count + request->updates != info->reported_count;
	pthread_mutex_unlock(&info->lock);
	return is_unreported;
}

void info_reported(struct info *info, const struct request *request)
{
	pthread_mutex_lock(&info->lock);
	info->reported_count = request->count + request->updates;
	pthread_mutex_unlock(&info->lock);
}

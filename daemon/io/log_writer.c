/*
 * See log_writer.h.
 */
#include "daemon/io/log_writer.h"

#include <errno.h>
#include <inttypes.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/io/common/work_queue.h"

/* A message that waits, with all its strings behind it. */
struct entry {
	struct work work;
	struct event event;
	char strings[];
};

struct log_writer {
	void (*write)(const struct event *event);
	struct work_queue *queue;
	_Atomic uint32_t waiting_count;
	_Atomic uint64_t lost_count; /* since the log last said how many were lost */
	struct work lost;            /* says that; queued while lost_count is not 0 */
};

/* Copies a string behind the others. */
static const char *copy(char **end, const char *text)
{
	const char *begin = *end;

	if (!text)
		return NULL;
	*end = stpcpy(*end, text) + 1;
	return begin;
}

static size_t bytes_of(const char *text)
{
	return text ? strlen(text) + 1 : 0;
}

static void entry_free(void *context, struct work *work)
{
	(void)context;
	free(WORK_OWNER(work, struct entry));
}

static void entry_write(void *context, struct work *work)
{
	struct log_writer *log_writer = context;

	log_writer->waiting_count--;
	log_writer->write(&WORK_OWNER(work, struct entry)->event);
	entry_free(context, work);
}

static struct entry *entry_make(const struct event *event)
{
	struct entry *entry =
		malloc(sizeof *entry + bytes_of(event->model) + bytes_of(event->error) + bytes_of(event->text));
	char *end;

	if (!entry)
		return NULL;
	end = entry->strings;
	entry->work = (struct work){.run = entry_write, .drop = entry_free};
	entry->event = *event;
	entry->event.origin = NULL;
	entry->event.model = copy(&end, event->model);
	entry->event.error = copy(&end, event->error);
	entry->event.text = copy(&end, event->text);
	return entry;
}

static void lost_write(void *context, struct work *work)
{
	struct log_writer *log_writer = context;
	char text[128];
	const struct event event = {.severity = EVENT_WARNING, .text = text, .step = UINT64_MAX, .pid = -1};

	(void)work;
	snprintf(text, sizeof text,
		 "%" PRIu64 " log messages were dropped, because the log was not read fast enough",
		 atomic_exchange(&log_writer->lost_count, 0));
	log_writer->write(&event);
}

int log_writer_start(void (*write)(const struct event *event), struct log_writer **ret_log_writer)
{
	struct log_writer *log_writer = malloc(sizeof *log_writer);
	const struct work_queue_options options = {.name = "emad-log", .context = log_writer};
	int code;

	if (!log_writer)
		return -ENOMEM;
	*log_writer = (struct log_writer){.write = write, .lost.run = lost_write};
	code = work_queue_start(&options, &log_writer->queue);
	if (code)
		free(log_writer);
	else
		*ret_log_writer = log_writer;
	return code;
}

void log_writer_tell(struct log_writer *log_writer, const struct event *event)
{
	/* Until the log has said how many messages were lost, further ones are lost, too, so that it stays in order. */
	const bool has_room = log_writer->lost_count == 0 && log_writer->waiting_count < LOG_WRITER_WAITING_MAX;
	struct entry *entry = has_room ? entry_make(event) : NULL;

	if (entry) {
		log_writer->waiting_count++;
		work_queue_submit(log_writer->queue, &entry->work);
	} else if (log_writer->lost_count++ == 0) {
		work_queue_submit(log_writer->queue, &log_writer->lost);
	}
}

void log_writer_settle(struct log_writer *log_writer, uint32_t timeout_ms)
{
	work_queue_wait(log_writer->queue, timeout_ms);
}

bool log_writer_stop(struct log_writer *log_writer, uint32_t timeout_ms)
{
	if (!work_queue_stop(log_writer->queue, timeout_ms))
		return false;
	free(log_writer);
	return true;
}

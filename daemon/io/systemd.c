/*
 * The daemon's use of libsystemd: sd_listen_fds(3), sd_notify(3) and sd_journal_sendv(3). See systemd.h.
 */
#include "daemon/io/systemd.h"

#include <errno.h>
#include <inttypes.h>
#include <pthread.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/uio.h>
#include <syslog.h>
#include <time.h>
#include <unistd.h>

#ifdef EMAD_DLOPEN_LIBSYSTEMD
#include "daemon/io/common/libsystemd_dlopen.h"
#else
#define SD_JOURNAL_SUPPRESS_LOCATION /* every entry would name this file */
#include <systemd/sd-daemon.h>
#include <systemd/sd-journal.h>
#define libsystemd_load() true
#endif

#include "daemon/io/common/work_queue.h"
#include "proto/wire/status.h"

enum {
	NOTICE_BYTES_MAX = 1024,
	FIELD_BYTES_MAX = 1024,
	FIELD_COUNT_MAX = 8,
	UNSTORE_WAIT_US = 1000000, /* after that, a busy service manager frees the memory whenever it gets to it */
	STOP_WAIT_MS = 200,        /* for the last notices to be sent */
};

/* Whether a service manager has set this variable, and libsystemd is there to act on it. */
static bool is_offered(const char *variable)
{
	const char *value = getenv(variable);

	return value && value[0] && libsystemd_load();
}

bool systemd_lacks_library(void)
{
	return (getenv("NOTIFY_SOCKET") || getenv("LISTEN_FDS")) && !libsystemd_load();
}

/* ---- inherited descriptors and the fd store ---------------------------------------------------------------------- */

int systemd_handed_take(struct systemd_handed *ret_handed)
{
	char **names = NULL;
	const int count = is_offered("LISTEN_FDS") ? sd_listen_fds_with_names(true, &names) : 0;
	struct systemd_descriptor *descriptors;

	if (count < 0)
		return count;
	descriptors = calloc((size_t)count + 1, sizeof *descriptors);
	for (int i = 0; i < count; i++) {
		if (descriptors)
			descriptors[i] = (struct systemd_descriptor){ names[i], SD_LISTEN_FDS_START + i };
		else
			free(names[i]);
	}
	free(names);
	if (!descriptors)
		return -ENOMEM;
	*ret_handed = (struct systemd_handed){ (uint32_t)count, descriptors };
	return 0;
}

void systemd_handed_finish(struct systemd_handed *handed)
{
	for (uint32_t i = 0; i < handed->count; i++) {
		free(handed->descriptors[i].name);
		if (handed->descriptors[i].fd >= 0)
			close(handed->descriptors[i].fd);
	}
	free(handed->descriptors);
	*handed = (struct systemd_handed){ .count = 0 };
}

int systemd_listener(struct systemd_handed *handed, const char *name, int type)
{
	for (uint32_t i = 0; i < handed->count; i++) {
		int fd = handed->descriptors[i].fd;

		if (fd < 0 || strcmp(handed->descriptors[i].name, name) != 0 || sd_is_socket(fd, AF_UNSPEC, type, true) <= 0)
			continue;
		handed->descriptors[i].fd = -1;
		return fd;
	}
	return -1;
}

/*
 * Whether systemd itself started this process. Other supervisors that set NOTIFY_SOCKET have no fd store, and some stop reading after
 * READY=1, so that sending to them would block forever.
 */
static bool has_fd_store(void)
{
	const char *pid = getenv("SYSTEMD_EXEC_PID");

	return pid && strtol(pid, NULL, 10) == (long)getpid() && is_offered("NOTIFY_SOCKET");
}

int systemd_store(const char *name, int fd)
{
	char text[128];
	int result;

	if (!has_fd_store())
		return 0;
	snprintf(text, sizeof text, "FDSTORE=1\nFDNAME=%.80s", name);
	result = sd_pid_notify_with_fds(0, false, text, &fd, 1);
	return result < 0 ? result : 0;
}

void systemd_unstore(const char *name)
{
	char text[128];

	if (!has_fd_store())
		return;
	snprintf(text, sizeof text, "FDSTOREREMOVE=1\nFDNAME=%.80s", name);
	if (sd_notify(false, text) > 0)
		(void)sd_notify_barrier(false, UNSTORE_WAIT_US);
}

/* ---- notifications ----------------------------------------------------------------------------------------------- */

/* In the order in which pending notices are sent. */
enum notice { NOTICE_RELOADING, NOTICE_RELOADED, NOTICE_STATUS, NOTICE_STOPPING, NOTICE_EXTEND, NOTICE_WATCHDOG, NOTICE_COUNT };

struct systemd_notifier {
	struct work_queue *queue;
	struct work work;                             /* sends all that is pending */
	pthread_mutex_t lock;                         /* guards all below */
	char pending[NOTICE_COUNT][NOTICE_BYTES_MAX]; /* "": none */
	bool is_submitted;
};

/* Moves the first pending notice into text. False: there is none. */
static bool notice_take(struct systemd_notifier *notifier, char text[NOTICE_BYTES_MAX])
{
	text[0] = '\0';
	pthread_mutex_lock(&notifier->lock);
	for (int i = 0; i < NOTICE_COUNT && !text[0]; i++) {
		strcpy(text, notifier->pending[i]);
		notifier->pending[i][0] = '\0';
	}
	notifier->is_submitted = text[0];
	pthread_mutex_unlock(&notifier->lock);
	return text[0];
}

static void notices_send(void *context, struct work *work)
{
	char text[NOTICE_BYTES_MAX];

	(void)work;
	while (notice_take(context, text))
		(void)sd_notify(false, text);
}

int systemd_notifier_start(struct systemd_notifier **ret_notifier)
{
	struct systemd_notifier *notifier;
	int code;

	*ret_notifier = NULL;
	if (!is_offered("NOTIFY_SOCKET"))
		return 0;
	notifier = malloc(sizeof *notifier);
	if (!notifier)
		return -ENOMEM;
	*notifier = (struct systemd_notifier){.work.run = notices_send, .lock = PTHREAD_MUTEX_INITIALIZER};
	code = work_queue_start(&(struct work_queue_options){.name = "emad-notify", .context = notifier},
				&notifier->queue);
	if (code)
		free(notifier);
	else
		*ret_notifier = notifier;
	return code;
}

void systemd_notifier_stop(struct systemd_notifier *notifier)
{
	if (notifier && work_queue_stop(notifier->queue, STOP_WAIT_MS))
		free(notifier);
}

static void post(struct systemd_notifier *notifier, enum notice notice, const char *format, ...) __attribute__((format(printf, 3, 4)));

static void post(struct systemd_notifier *notifier, enum notice notice, const char *format, ...)
{
	va_list arguments;

	if (!notifier)
		return;
	pthread_mutex_lock(&notifier->lock);
	/* If it were sent after this notice, the READY=1 of the previous reload would end the new one early. */
	if (notice == NOTICE_RELOADING)
		notifier->pending[NOTICE_RELOADED][0] = '\0';
	va_start(arguments, format);
	sentence_print(notifier->pending[notice], NOTICE_BYTES_MAX, format, arguments);
	va_end(arguments);
	if (!notifier->is_submitted)
		work_queue_submit(notifier->queue, &notifier->work);
	notifier->is_submitted = true;
	pthread_mutex_unlock(&notifier->lock);
}

void systemd_ready(const char *status)
{
	char text[NOTICE_BYTES_MAX];

	/* sd_notifyf would allocate, and this notice must not be lost for lack of memory. */
	sentence_set(text, sizeof text, "READY=1\nSTATUS=%.900s", status);
	if (is_offered("NOTIFY_SOCKET"))
		(void)sd_notify(false, text);
}

void systemd_status(struct systemd_notifier *notifier, const char *status)
{
	post(notifier, NOTICE_STATUS, "STATUS=%s", status);
}

void systemd_reloading(struct systemd_notifier *notifier)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	post(notifier, NOTICE_RELOADING, "RELOADING=1\nMONOTONIC_USEC=%" PRIu64, (uint64_t)now.tv_sec * 1000000 + (uint64_t)now.tv_nsec / 1000);
}

void systemd_reloaded(struct systemd_notifier *notifier, const char *status)
{
	post(notifier, NOTICE_RELOADED, "READY=1\nSTATUS=%s", status);
}

void systemd_stopping(struct systemd_notifier *notifier)
{
	post(notifier, NOTICE_STOPPING, "STOPPING=1\nSTATUS=applying queued snapshots and writing checkpoints");
}

void systemd_extend(struct systemd_notifier *notifier, uint64_t timeout_ms)
{
	post(notifier, NOTICE_EXTEND, "EXTEND_TIMEOUT_USEC=%" PRIu64, timeout_ms * 1000);
}

void systemd_alive(struct systemd_notifier *notifier)
{
	post(notifier, NOTICE_WATCHDOG, "WATCHDOG=1");
}

uint64_t systemd_watchdog_ms(void)
{
	uint64_t timeout_us = 0;

	return is_offered("WATCHDOG_USEC") && sd_watchdog_enabled(false, &timeout_us) > 0 ? timeout_us / 1000 : 0;
}

/* ---- the journal ------------------------------------------------------------------------------------------------- */

/* The check that systemd.exec(5) describes for $JOURNAL_STREAM; libsystemd has no function for it. */
bool systemd_has_journal(void)
{
	const char *stream = getenv("JOURNAL_STREAM");
	uint64_t device, inode;
	struct stat facts;

	return stream && sscanf(stream, "%" SCNu64 ":%" SCNu64, &device, &inode) == 2 && fstat(STDERR_FILENO, &facts) == 0 &&
	       facts.st_dev == device && facts.st_ino == inode && libsystemd_load();
}

struct journal_entry {
	int count;
	struct iovec fields[FIELD_COUNT_MAX];
	char texts[FIELD_COUNT_MAX][FIELD_BYTES_MAX];
};

static void field_add(struct journal_entry *entry, const char *format, ...) __attribute__((format(printf, 2, 3)));

static void field_add(struct journal_entry *entry, const char *format, ...)
{
	char *text = entry->texts[entry->count];
	va_list arguments;

	va_start(arguments, format);
	sentence_print(text, FIELD_BYTES_MAX, format, arguments);
	va_end(arguments);
	entry->fields[entry->count++] = (struct iovec){ text, strlen(text) };
}

void systemd_journal(const struct event *event)
{
	static const int priorities[] = {
		[EVENT_ERROR] = LOG_ERR,
		[EVENT_WARNING] = LOG_WARNING,
		[EVENT_NOTICE] = LOG_NOTICE,
		[EVENT_DEBUG] = LOG_DEBUG,
	};
	const char *id = event_id(event->kind);
	struct journal_entry entry = { .count = 0 };

	field_add(&entry, "SYSLOG_IDENTIFIER=emad");
	field_add(&entry, "MESSAGE=%s", event->text);
	field_add(&entry, "PRIORITY=%d", priorities[event->severity]);
	if (id)
		field_add(&entry, "MESSAGE_ID=%s", id);
	if (event->model)
		field_add(&entry, "EMAD_MODEL=%s", event->model);
	if (event->error)
		field_add(&entry, "EMAD_ERROR=%s", event->error);
	if (event->step != UINT64_MAX)
		field_add(&entry, "EMAD_STEP=%" PRIu64, event->step);
	if (event->pid >= 0)
		field_add(&entry, "EMAD_CLIENT_PID=%" PRId64, event->pid);
	(void)sd_journal_sendv(entry.fields, entry.count);
}

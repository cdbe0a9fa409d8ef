/*
 * The service manager's and the journal's protocols: variables of the environment, and datagrams. See systemd.h, sd_notify(3),
 * sd_listen_fds(3) and systemd.io/JOURNAL_NATIVE_PROTOCOL.
 */
#include "daemon/io/systemd.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <poll.h>
#include <stdarg.h>
#include <stddef.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <sys/un.h>
#include <syslog.h>
#include <time.h>
#include <unistd.h>

#include "proto/wire/status.h"

enum {
	HANDED_FD_FIRST = 3,
	FIELD_BYTES_MAX = 1024, /* size of a value in the journal */
	JOURNAL_BYTES_MAX = 8 * (FIELD_BYTES_MAX + 32),
	UNSTORE_WAIT_MS = 1000, /* to wait for a busy service manager; after that it frees the memory when it can */
};

static const char JOURNAL[] = "/run/systemd/journal/socket";

/* Sends a datagram to the socket at path ("@...": an abstract one), with a descriptor unless fd is -1. -errno. */
static int datagram_send(const char *path, const char *text, int fd, int flags)
{
	union {
		struct cmsghdr header;
		char bytes[CMSG_SPACE(sizeof(int))];
	} control = { .bytes = "" };
	struct sockaddr_un address = { .sun_family = AF_UNIX };
	const size_t path_bytes = strlen(path);
	struct iovec part = { (char *)text, strlen(text) };
	struct msghdr message = { .msg_name = &address, .msg_iov = &part, .msg_iovlen = 1 };
	int channel, code = 0;

	if (path_bytes < 2 || path_bytes >= sizeof address.sun_path || (path[0] != '/' && path[0] != '@'))
		return -EINVAL;
	memcpy(address.sun_path, path, path_bytes);
	if (path[0] == '@')
		address.sun_path[0] = '\0';
	message.msg_namelen = (socklen_t)(offsetof(struct sockaddr_un, sun_path) + path_bytes);
	if (fd >= 0) {
		control.header = (struct cmsghdr){ CMSG_LEN(sizeof fd), SOL_SOCKET, SCM_RIGHTS };
		memcpy(CMSG_DATA(&control.header), &fd, sizeof fd);
		message.msg_control = &control;
		message.msg_controllen = sizeof control;
	}
	channel = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC, 0);
	if (channel < 0 || sendmsg(channel, &message, MSG_NOSIGNAL | flags) < 0)
		code = -errno;
	if (channel >= 0)
		close(channel);
	return code;
}

/* Sends a message to the service manager, if there is one, and does not wait. False: its queue is full. */
static bool report(const char *format, ...) __attribute__((format(printf, 1, 2)));

static bool report(const char *format, ...)
{
	const char *path = getenv("NOTIFY_SOCKET");
	char text[512];
	va_list arguments;

	va_start(arguments, format);
	vsnprintf(text, sizeof text, format, arguments);
	va_end(arguments);
	return !path || datagram_send(path, text, -1, MSG_DONTWAIT) != -EAGAIN;
}

void systemd_ready(const char *status)
{
	const char *path = getenv("NOTIFY_SOCKET");
	char text[1024];

	/* Waits until the queue has room: without this message nobody would know that we serve. */
	sentence_set(text, sizeof text, "READY=1\nSTATUS=%.900s", status);
	if (path)
		(void)datagram_send(path, text, -1, 0);
}

/* ---- what is handed over ----------------------------------------------------------------------------------------- */

/* How many descriptors were handed over to this process. */
static uint32_t handed_count(void)
{
	const char *pid = getenv("LISTEN_PID"), *count = getenv("LISTEN_FDS");

	return pid && count && strtol(pid, NULL, 10) == (long)getpid() ? (uint32_t)strtoul(count, NULL, 10) : 0;
}

int systemd_handed_take(struct systemd_handed *ret_handed)
{
	const char *names = getenv("LISTEN_FDNAMES");
	struct systemd_handed handed = { .count = handed_count() };

	handed.descriptors = calloc(handed.count + 1, sizeof *handed.descriptors);
	for (uint32_t i = 0; handed.descriptors && i < handed.count; i++) {
		const size_t name_bytes = names ? strcspn(names, ":") : 0;

		handed.descriptors[i] = (struct systemd_descriptor){ strndup(names ? names : "", name_bytes), HANDED_FD_FIRST + (int)i };
		if (!handed.descriptors[i].name) {
			handed.count = i;
			systemd_handed_finish(&handed);
			return -ENOMEM;
		}
		(void)fcntl(handed.descriptors[i].fd, F_SETFD, FD_CLOEXEC);
		names = names && names[name_bytes] ? names + name_bytes + 1 : NULL;
	}
	if (!handed.descriptors)
		return -ENOMEM;
	unsetenv("LISTEN_PID");
	unsetenv("LISTEN_FDS");
	unsetenv("LISTEN_FDNAMES");
	*ret_handed = handed;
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

static bool is_listener(int fd, int type)
{
	int found = 0, listens = 0;
	socklen_t found_bytes = sizeof found, listens_bytes = sizeof listens;

	return getsockopt(fd, SOL_SOCKET, SO_TYPE, &found, &found_bytes) == 0 && found == type &&
	       getsockopt(fd, SOL_SOCKET, SO_ACCEPTCONN, &listens, &listens_bytes) == 0 && listens;
}

int systemd_listener(struct systemd_handed *handed, const char *name, int type)
{
	for (uint32_t i = 0; i < handed->count; i++) {
		int fd = handed->descriptors[i].fd;

		if (fd < 0 || strcmp(handed->descriptors[i].name, name) != 0 || !is_listener(fd, type))
			continue;
		handed->descriptors[i].fd = -1;
		return fd;
	}
	return -1;
}

/*
 * Whether the service manager itself has started us. Other programs that listen on NOTIFY_SOCKET want to hear READY=1, and store
 * nothing. Some do not even read, and this daemon would wait for them for ever.
 */
static bool is_service(void)
{
	const char *pid = getenv("SYSTEMD_EXEC_PID");

	return getenv("NOTIFY_SOCKET") && pid && strtol(pid, NULL, 10) == (long)getpid();
}

int systemd_store(const char *name, int fd)
{
	char text[128];

	if (!is_service())
		return 0;
	snprintf(text, sizeof text, "FDSTORE=1\nFDNAME=%.80s", name);
	return datagram_send(getenv("NOTIFY_SOCKET"), text, fd, 0);
}

void systemd_unstore(const char *name)
{
	char text[128];
	int barrier[2];

	if (!is_service())
		return;
	snprintf(text, sizeof text, "FDSTOREREMOVE=1\nFDNAME=%.80s", name);
	if (datagram_send(getenv("NOTIFY_SOCKET"), text, -1, 0) != 0 || pipe2(barrier, O_CLOEXEC) != 0)
		return;
	/* The service manager closes the descriptor of this message when it has handled all earlier messages. */
	if (datagram_send(getenv("NOTIFY_SOCKET"), "BARRIER=1", barrier[1], 0) == 0) {
		close(barrier[1]);
		(void)poll(&(struct pollfd){ .fd = barrier[0] }, 1, UNSTORE_WAIT_MS);
	} else {
		close(barrier[1]);
	}
	close(barrier[0]);
}

/* ---- what is told ------------------------------------------------------------------------------------------------ */

void systemd_status(const char *status)
{
	(void)report("STATUS=%s", status);
}

void systemd_reloading(void)
{
	struct timespec now;

	clock_gettime(CLOCK_MONOTONIC, &now);
	(void)report("RELOADING=1\nMONOTONIC_USEC=%" PRIu64, (uint64_t)now.tv_sec * 1000000 + (uint64_t)now.tv_nsec / 1000);
}

bool systemd_reloaded(const char *status)
{
	return report("READY=1\nSTATUS=%s", status);
}

void systemd_stopping(void)
{
	(void)report("STOPPING=1\nSTATUS=finishing what was accepted");
}

void systemd_extend(uint64_t timeout_ms)
{
	(void)report("EXTEND_TIMEOUT_USEC=%" PRIu64, timeout_ms * 1000);
}

uint64_t systemd_watchdog_ms(void)
{
	const char *timeout_us = getenv("WATCHDOG_USEC"), *pid = getenv("WATCHDOG_PID");

	return timeout_us && (!pid || strtol(pid, NULL, 10) == (long)getpid()) ? strtoull(timeout_us, NULL, 10) / 1000 : 0;
}

void systemd_alive(void)
{
	(void)report("WATCHDOG=1");
}

bool systemd_has_journal(void)
{
	const char *stream = getenv("JOURNAL_STREAM");
	uint64_t device, inode;
	struct stat facts;

	return stream && sscanf(stream, "%" SCNu64 ":%" SCNu64, &device, &inode) == 2 && fstat(2, &facts) == 0 &&
	       facts.st_dev == device && facts.st_ino == inode;
}

/* Adds "NAME=value" and a line's end. The value must not have one itself. */
static void field_add(char text[JOURNAL_BYTES_MAX], const char *name, const char *format, ...) __attribute__((format(printf, 3, 4)));

static void field_add(char text[JOURNAL_BYTES_MAX], const char *name, const char *format, ...)
{
	const size_t begin = strlen(text);
	char value[FIELD_BYTES_MAX];
	va_list arguments;

	va_start(arguments, format);
	sentence_print(value, sizeof value, format, arguments);
	va_end(arguments);
	for (char *end = value; (end = strchr(end, '\n'));)
		*end = ' ';
	snprintf(text + begin, JOURNAL_BYTES_MAX - begin, "%s=%s\n", name, value);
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
	char text[JOURNAL_BYTES_MAX] = "SYSLOG_IDENTIFIER=emad\n";

	field_add(text, "MESSAGE", "%s", event->text);
	field_add(text, "PRIORITY", "%d", priorities[event->severity]);
	if (id)
		field_add(text, "MESSAGE_ID", "%s", id);
	if (event->model)
		field_add(text, "EMAD_MODEL", "%s", event->model);
	if (event->error)
		field_add(text, "EMAD_ERROR", "%s", event->error);
	if (event->step != UINT64_MAX)
		field_add(text, "EMAD_STEP", "%" PRIu64, event->step);
	if (event->pid >= 0)
		field_add(text, "EMAD_CLIENT_PID", "%" PRId64, event->pid);
	(void)datagram_send(JOURNAL, text, -1, 0);
}

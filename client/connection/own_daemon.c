/*
 * Finds the folders of a user's own daemon. Locks bytes of a file there for as long as this process uses the daemon. See
 * own_daemon.h.
 */
#include "client/connection/own_daemon.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <pthread.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "proto/wire/users_file.h"

#define SYSTEM_DIRECTORY "/run/emad"

enum {
	RESTART_S = 2, /* a service that restarts has neither socket nor process for a moment */
	PLACE_BYTES_MAX = 70, /* of 107 that a socket's path may have, "/emad-4294967295-01234567/attach.sock" takes the others */
};

/*
 * The file that bears this process's locks. The locks belong to the process and not to the descriptor, so children that outlive
 * the process do not have them. To close any descriptor of the file releases the locks.
 */
static struct {
	pthread_mutex_t lock;
	pid_t pid;
	int fd;
} use = {.lock = PTHREAD_MUTEX_INITIALIZER, .fd = -1};

/* ---- where the daemon is ---------------------------------------------------------------------------------------- */

const char *daemon_url_named(const char *url)
{
	if (!url || !*url)
		url = secure_getenv("EMAD_SOCKET");
	return url && *url ? url : NULL;
}

static bool system_daemon_shows(void)
{
	return access(SYSTEM_DIRECTORY "/emad.sock", F_OK) == 0 || access(SYSTEM_DIRECTORY "/emad.pid", F_OK) == 0;
}

/* Whether something has come or gone in the folder a moment ago: a daemon, or the package that has just been installed. */
static bool system_daemon_may_restart(void)
{
	struct stat directory;

	return stat(SYSTEM_DIRECTORY, &directory) == 0 && time(NULL) - directory.st_mtime < RESTART_S;
}

bool system_daemon_is_there(void)
{
	return system_daemon_shows() || system_daemon_may_restart();
}

bool system_daemon_comes(void)
{
	const struct timespec moment = {.tv_nsec = 20 * 1000 * 1000};

	while (!system_daemon_shows() && system_daemon_may_restart())
		(void)nanosleep(&moment, NULL);
	return system_daemon_shows();
}

bool system_daemon_admits(void)
{
	return system_daemon_is_there() &&
	       (faccessat(AT_FDCWD, SYSTEM_DIRECTORY "/emad.sock", W_OK, AT_EACCESS) == 0 || errno != EACCES);
}

const char *daemon_url_found(struct own_daemon *ret_own)
{
	if (!system_daemon_admits() && own_daemon_find(ret_own, NULL) == 0 && own_daemon_serves(ret_own))
		return ret_own->socket_path;
	return "ipc://" SYSTEM_DIRECTORY "/emad.sock";
}

/* FNV-1a, so that each state directory of a user has sockets under another name. */
static uint32_t hash(const char *text)
{
	uint32_t sum = 2166136261;

	for (; *text; text++)
		sum = (sum ^ (uint8_t)*text) * 16777619;
	return sum;
}

/* The folder that XDG's variable, or HOME, names. Only an absolute path counts. */
static const char *folder_named(const char *variable)
{
	const char *path = secure_getenv(variable);

	return path && *path == '/' ? path : NULL;
}

/*
 * Chooses the folder for sockets. /tmp comes first, because all processes have the same one. XDG_RUNTIME_DIR comes last: it goes
 * when the user logs out, and a training may go on.
 */
static const char *sockets_place(void)
{
	const char *const places[] = {"/tmp", folder_named("TMPDIR"), folder_named("XDG_RUNTIME_DIR")};

	for (size_t i = 0; i < sizeof(places) / sizeof(places[0]); i++)
		if (places[i] && strlen(places[i]) <= PLACE_BYTES_MAX && faccessat(AT_FDCWD, places[i], W_OK | X_OK, AT_EACCESS) == 0)
			return places[i];
	return "/tmp";
}

static void sockets_name(struct own_daemon *own)
{
	snprintf(own->runtime_dir, sizeof(own->runtime_dir), "%.*s/emad-%u-%08" PRIx32, PLACE_BYTES_MAX, sockets_place(),
	         (unsigned)geteuid(), hash(own->state_dir));
	snprintf(own->socket_path, sizeof(own->socket_path), "%s/emad.sock", own->runtime_dir);
}

int own_daemon_find(struct own_daemon *ret_own, struct reason *reason)
{
	const char *named = secure_getenv("EMAD_STATE_DIR"), *state = folder_named("XDG_STATE_HOME");
	const char *home = folder_named("HOME");
	int count;

	if (named && *named && *named != '/')
		return reason_set(reason, STATUS_EARGUMENT, "EMAD_STATE_DIR is '%s': give an absolute path", named);
	if (named && *named)
		count = snprintf(ret_own->state_dir, PATH_MAX, "%s", named);
	else if (state)
		count = snprintf(ret_own->state_dir, PATH_MAX, "%s/emad", state);
	else if (home)
		count = snprintf(ret_own->state_dir, PATH_MAX, "%s/.local/state/emad", home);
	else
		return reason_set(reason, STATUS_EARGUMENT, "HOME is not set, so EMAs cannot be stored: set EMAD_STATE_DIR to a directory");
	if (count >= PATH_MAX)
		return reason_set(reason, -ENAMETOOLONG,
		                  "the path of the state directory has %d bytes, the limit is %d: set EMAD_STATE_DIR to a shorter one",
		                  count, PATH_MAX - 1);
	sockets_name(ret_own);
	/*
	 * A shell's completion adds a slash to the same folder. The slash is taken off, unless a daemon serves under the path
	 * with it: an earlier version of this library has started that one.
	 */
	if (ret_own->state_dir[count - 1] == '/' && !own_daemon_serves(ret_own)) {
		while (count > 1 && ret_own->state_dir[count - 1] == '/')
			ret_own->state_dir[--count] = '\0';
		sockets_name(ret_own);
	}
	return 0;
}

bool own_daemon_has_run(const struct own_daemon *own)
{
	return access(own->state_dir, F_OK) == 0;
}

bool own_daemon_serves(const struct own_daemon *own)
{
	struct stat facts;

	/* Anybody may make folders in /tmp, so the owner is checked. */
	return lstat(own->runtime_dir, &facts) == 0 && S_ISDIR(facts.st_mode) && facts.st_uid == geteuid() &&
	       access(own->socket_path, F_OK) == 0;
}

/* ---- which processes use the daemon ----------------------------------------------------------------------------- */

/* Opens the file with the locks, unless it is open. */
static int use_open(const struct own_daemon *own, struct reason *reason)
{
	struct stat there, open_one;
	char path[sizeof(own->runtime_dir) + 16];
	int fd;

	snprintf(path, sizeof(path), "%s/" USERS_FILE_NAME, own->runtime_dir);
	if (use.fd >= 0 && use.pid == getpid() && stat(path, &there) == 0 && fstat(use.fd, &open_one) == 0 &&
	    there.st_dev == open_one.st_dev && there.st_ino == open_one.st_ino)
		return 0;
	fd = open(path, O_RDWR | O_CREAT | O_CLOEXEC | O_NOFOLLOW, 0600);
	if (fd < 0)
		return reason_set(reason, -errno, "%s: %s", path, strerrordesc_np(errno));
	/* The file of another daemon stays open, because this process uses that daemon, too. */
	use.fd = fd;
	use.pid = getpid();
	return 0;
}

/* The process that has locked the byte. 0: none; -1: one in another container. */
static pid_t holder_of(enum users_file_byte byte)
{
	struct flock range = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = byte, .l_len = 1};

	if (fcntl(use.fd, F_GETLK, &range) != 0 || range.l_type == F_UNLCK)
		return 0;
	return range.l_pid > 0 ? range.l_pid : -1;
}

int own_daemon_use(const struct own_daemon *own, bool stays, struct reason *reason)
{
	struct flock range = {.l_type = F_RDLCK, .l_whence = SEEK_SET, .l_start = USERS_FILE_USER, .l_len = 1};
	int code;

	pthread_mutex_lock(&use.lock);
	code = use_open(own, reason);
	if (code == 0 && fcntl(use.fd, F_SETLK, &range) != 0)
		code = errno == EACCES ? -EAGAIN : -errno;
	if (code == 0 && holder_of(USERS_FILE_ENDING))
		code = -EAGAIN;
	if (code == 0 && stays && pwrite(use.fd, "stays\n", 6, 0) != 6)
		code = reason_set(reason, -EIO, "%s/" USERS_FILE_NAME " cannot be written", own->runtime_dir);
	pthread_mutex_unlock(&use.lock);
	return code;
}

int own_daemon_be(const struct own_daemon *own, struct reason *reason)
{
	struct flock range = {.l_type = F_WRLCK, .l_whence = SEEK_SET, .l_start = USERS_FILE_DAEMON, .l_len = 1};
	int code;

	pthread_mutex_lock(&use.lock);
	code = use_open(own, reason);
	if (code == 0 && fcntl(use.fd, F_SETLK, &range) != 0)
		code = reason_set(reason, STATUS_EAWAY, "your per-user daemon is already running, as process %d: 'emactl stop' stops it",
		                  (int)holder_of(USERS_FILE_DAEMON));
	/* The descriptor stays open through exec, because to close it would release the lock. */
	if (code == 0 && fcntl(use.fd, F_SETFD, 0) != 0)
		code = -errno;
	pthread_mutex_unlock(&use.lock);
	return code;
}

bool own_daemon_leave(const struct own_daemon *own)
{
	struct flock range = {.l_type = F_UNLCK, .l_whence = SEEK_SET, .l_start = USERS_FILE_USER, .l_len = 1};
	bool is_last = false;
	pid_t user;

	pthread_mutex_lock(&use.lock);
	if (use.pid == getpid() && use_open(own, NULL) == 0 && fcntl(use.fd, F_SETLK, &range) == 0) {
		user = holder_of(USERS_FILE_USER);
		/* A daemon that is ending has locked the users' byte itself. */
		is_last = user == 0 || user == holder_of(USERS_FILE_DAEMON);
	}
	pthread_mutex_unlock(&use.lock);
	return is_last;
}

pid_t own_daemon_pid(const struct own_daemon *own)
{
	pid_t pid;

	pthread_mutex_lock(&use.lock);
	pid = use_open(own, NULL) == 0 ? holder_of(USERS_FILE_DAEMON) : 0;
	pthread_mutex_unlock(&use.lock);
	return pid;
}

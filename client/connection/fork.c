/*
 * Closes the library's sockets in a forked child. See fork.h.
 */
#include "client/connection/fork.h"

#include <dirent.h>
#include <netinet/in.h>
#include <pthread.h>
#include <stdbool.h>
#include <stdlib.h>
#include <sys/queue.h>
#include <sys/socket.h>
#include <sys/stat.h>
#include <unistd.h>

struct excluded {
	LIST_ENTRY(excluded) link;
	int fd;
	ino_t inode; /* some programs close all descriptors, and the number is then another file's */
};

static pthread_once_t once = PTHREAD_ONCE_INIT;
static pthread_mutex_t lock = PTHREAD_MUTEX_INITIALIZER;
static LIST_HEAD(, excluded) sockets; /* guarded by lock; owned */

static void sockets_lock(void)
{
	pthread_mutex_lock(&lock);
}

static void sockets_unlock(void)
{
	pthread_mutex_unlock(&lock);
}

static void sockets_close_in_child(void)
{
	struct stat status;

	for (const struct excluded *at = LIST_FIRST(&sockets); at; at = LIST_NEXT(at, link))
		if (fstat(at->fd, &status) == 0 && S_ISSOCK(status.st_mode) && status.st_ino == at->inode)
			(void)close(at->fd);
	sockets_unlock();
}

static void handlers_install(void)
{
	(void)pthread_atfork(sockets_lock, sockets_unlock, sockets_close_in_child);
}

void fork_exclude(int fd)
{
	struct stat status;
	struct excluded *added = fstat(fd, &status) == 0 ? malloc(sizeof(*added)) : NULL;

	if (!added)
		return;
	*added = (struct excluded){.fd = fd, .inode = status.st_ino};
	pthread_once(&once, handlers_install);
	sockets_lock();
	LIST_INSERT_HEAD(&sockets, added, link);
	sockets_unlock();
}

static bool has_port(int fd, bool is_of_peer, uint16_t port)
{
	union {
		struct sockaddr any;
		struct sockaddr_in v4;
		struct sockaddr_in6 v6;
	} address = {0};
	socklen_t bytes = sizeof(address);

	if ((is_of_peer ? getpeername(fd, &address.any, &bytes) : getsockname(fd, &address.any, &bytes)) != 0)
		return false;
	return (address.any.sa_family == AF_INET && address.v4.sin_port == port) ||
	       (address.any.sa_family == AF_INET6 && address.v6.sin6_port == port);
}

int fork_exclude_tcp(uint16_t own_port, uint16_t peer_port)
{
	DIR *descriptors = opendir("/proc/self/fd");
	const struct dirent *entry;
	int found = -1;

	if (!descriptors)
		return -1;
	while (found < 0 && (entry = readdir(descriptors))) {
		const int fd = (int)strtol(entry->d_name, NULL, 10);

		if (entry->d_name[0] != '.' && has_port(fd, false, own_port) && has_port(fd, true, peer_port))
			found = fd;
	}
	closedir(descriptors);
	if (found >= 0)
		fork_exclude(found);
	return found;
}

void fork_forget(int fd)
{
	struct excluded *found;

	sockets_lock();
	found = LIST_FIRST(&sockets);
	while (found && found->fd != fd)
		found = LIST_NEXT(found, link);
	if (found)
		LIST_REMOVE(found, link);
	sockets_unlock();
	free(found);
}

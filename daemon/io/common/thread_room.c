/*
 * Tries whether there is memory for a thread's stack. See thread_room.h.
 */
#include "daemon/io/common/thread_room.h"

#include <pthread.h>
#include <stdbool.h>
#include <stddef.h>
#include <sys/mman.h>
#include <sys/resource.h>

static bool has_room_for_stack(void)
{
	pthread_attr_t attributes;
	size_t bytes = 0;
	void *stack;

	if (pthread_attr_init(&attributes) != 0 || pthread_attr_getstacksize(&attributes, &bytes) != 0)
		return false;
	(void)pthread_attr_destroy(&attributes);
	stack = mmap(NULL, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS | MAP_STACK, -1, 0);
	if (stack == MAP_FAILED)
		return false;
	munmap(stack, bytes);
	return true;
}

static bool is_limited(__rlimit_resource_t resource)
{
	struct rlimit limit;

	return getrlimit(resource, &limit) == 0 && limit.rlim_cur != RLIM_INFINITY;
}

const char *thread_room_hint(void)
{
	if (has_room_for_stack())
		return "raise the thread limit (ulimit -u, docker run --pids-limit, or systemd's TasksMax=)";
	if (is_limited(RLIMIT_AS))
		return "raise the memory limit (ulimit -v, or systemd's LimitAS=)";
	if (is_limited(RLIMIT_DATA))
		return "raise the memory limit (ulimit -d, or systemd's LimitDATA=)";
	return "free some memory";
}

/*
 * Calls setrlimit. See descriptors.h.
 */
#include "daemon/io/descriptors.h"

#include <inttypes.h>
#include <sys/resource.h>

enum {
	A_SEGMENT = 2,     /* descriptors: one to write, one to be handed to readers */
	SOCKETS = 2,       /* that have connections */
	RESERVE = 64,      /* loop, threads, locks, files being written */
};

void descriptors_raise(void)
{
	struct rlimit limit;

	if (getrlimit(RLIMIT_NOFILE, &limit) != 0 || limit.rlim_cur >= limit.rlim_max)
		return;
	limit.rlim_cur = limit.rlim_max;
	(void)setrlimit(RLIMIT_NOFILE, &limit);
}

/* Whether somebody has set the key. */
static bool is_set(const struct config *config, const char *key)
{
	return config->origins[config_find("limits", key)].place != CONFIG_BY_DEFAULT;
}

bool descriptors_fit(const struct config *config, struct settings *settings, struct reason *reason)
{
	const uint64_t connections_set = config->connection_count_max, segments_set = settings->segment_count_max;
	const uint64_t needed = A_SEGMENT * segments_set + SOCKETS * connections_set + RESERVE;
	struct rlimit limit;
	uint64_t connections, segments, others;

	settings->connection_count_max = connections_set;
	if (getrlimit(RLIMIT_NOFILE, &limit) != 0 || limit.rlim_cur >= needed)
		return false;
	/* If few files may be open, three quarters are for the models. */
	connections = limit.rlim_cur / 4 / SOCKETS;
	connections = connections == 0 ? 1 : connections < connections_set ? connections : connections_set;
	others = RESERVE + SOCKETS * connections;
	segments = limit.rlim_cur > others ? (limit.rlim_cur - others) / A_SEGMENT : 0;
	settings->connection_count_max = connections;
	settings->segment_count_max = segments < segments_set ? segments : segments_set;
	settings->open_file_count_max = limit.rlim_cur;
	if (!(is_set(config, "connections-max") && connections < connections_set) &&
	    !(is_set(config, "segments-max") && segments < segments_set))
		return false;
	(void)reason_set(reason, 0,
	                 "the limit on open files is %" PRIu64 ", so the daemon can serve fewer EMAs or clients than "
	                 "configured. Raise it to %" PRIu64 " (ulimit -Hn, docker run --ulimit nofile=, or systemd's "
	                 "LimitNOFILE=)",
	                 (uint64_t)limit.rlim_cur, needed);
	return true;
}

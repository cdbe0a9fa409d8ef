/*
 * See daemon_leave.h.
 */
#include "client/daemon_leave.h"

#include <errno.h>

#include "client/connection/client.h"
#include "client/connection/daemon_end.h"
#include "client/connection/error.h"
#include "client/connection/node_daemon.h"
#include "client/connection/wait.h"
#include "client/emad.h"

enum { TIMEOUT_DEFAULT_MS = 60000, FIRST_ATTEMPT_MS = 250 };

static int release_ask(struct emad_client *client, int timeout_ms)
{
	const int wanted_ms = client_timeout(client, timeout_ms);
	struct request request = {.operation = OP_CHECKPOINT};
	struct reason reason = {.text = ""};

	request_set(&request, finished, true);
	request_set(&request, timeout_ms, (uint64_t)wanted_ms);
	request_set(&request, client, client->id);
	return error_report(client_ask(client, &request, client_deadline(wanted_ms), NULL, &reason), &reason);
}

/* Connects in ever longer attempts, because a daemon that is about to exit has no socket and is not worth a wait. */
static int daemon_reach(const struct own_daemon *own, pid_t pid, int64_t deadline_ms, struct emad_client **ret_client)
{
	for (int64_t attempt_ms = FIRST_ATTEMPT_MS;; attempt_ms *= 2) {
		const int left_ms = wait_left_ms(deadline_ms);
		const bool is_final = left_ms <= attempt_ms;
		const int code = emad_client_open(own->socket_path, is_final ? left_ms : (int)attempt_ms, ret_client);

		if (is_final || (code != STATUS_EAWAY && code != STATUS_ETIMEOUT))
			return code;
		if (own_daemon_pid(own) != pid)
			return STATUS_EAWAY;
	}
}

/* is_last: the runs that have a trainer are written too. */
static int leave(const struct own_daemon *own, bool is_last, int timeout_ms)
{
	const int64_t deadline_ms = wait_deadline(timeout_ms < 0 ? TIMEOUT_DEFAULT_MS : timeout_ms);
	struct reason reason = {.text = "its daemon is still writing"};
	const pid_t pid = own_daemon_pid(own);
	struct emad_client *client;
	int code;

	if (!pid || !(is_last || own_daemon_has_written(own)))
		return 0;
	code = daemon_reach(own, pid, deadline_ms, &client);
	if (code == 0) {
		client_be_patient(client, TIMEOUT_DEFAULT_MS);
		if (is_last)
			code = emad_checkpoint(client, NULL, timeout_ms < 0 ? -1 : wait_left_ms(deadline_ms), NULL);
		if (code == 0)
			code = release_ask(client, timeout_ms < 0 ? -1 : wait_left_ms(deadline_ms));
		emad_client_close(client);
	}
	if (code == STATUS_EAWAY || code == STATUS_ESHUTDOWN)
		return error_report(daemon_end_wait(own, pid, wait_left_ms(deadline_ms), timeout_ms < 0), &reason);
	/* The last process reports a write that has failed. */
	return is_last || code == STATUS_ETIMEOUT || code == -ECANCELED ? code : 0;
}

int daemon_leave_names(int timeout_ms)
{
	struct own_daemon own;

	return own_daemon_has_written(NULL) && own_daemon_find(&own, NULL) == 0 ? leave(&own, false, timeout_ms) : 0;
}

int daemon_leave_node(uint32_t node, int timeout_ms)
{
	struct own_daemon own;

	if (!own_daemon_is_involved() || own_daemon_find_node(node, &own, NULL) != 0)
		return 0;
	return leave(&own, own_daemon_leave(&own), timeout_ms);
}

int emad_daemon_leave(int timeout_ms)
{
	int code = 0;

	for (uint32_t node = node_daemon_last() + 1; node-- > 0 && code == 0;)
		code = daemon_leave_node(node, timeout_ms);
	return code;
}

/*
 * The end of a process that uses the user's own daemon: see emad_daemon_leave in emad.h.
 */
#include "client/emad.h"

#include "client/connection/client.h"
#include "client/connection/daemon_end.h"
#include "client/connection/error.h"
#include "client/connection/wait.h"

enum { TIMEOUT_DEFAULT_MS = 60000 };

int emad_daemon_leave(int timeout_ms)
{
	int64_t deadline_ms = wait_deadline(timeout_ms < 0 ? TIMEOUT_DEFAULT_MS : timeout_ms);
	struct reason reason = {.text = "its daemon is still writing"};
	struct emad_client *client;
	struct own_daemon own;
	pid_t pid;
	int code;

	if (own_daemon_find(&own, NULL) != 0 || !own_daemon_leave(&own) || !(pid = own_daemon_pid(&own)))
		return 0;
	code = emad_client_open(own.socket_path, wait_left_ms(deadline_ms), &client);
	if (code == 0) {
		client_be_patient(client, TIMEOUT_DEFAULT_MS);
		code = emad_checkpoint(client, NULL, timeout_ms < 0 ? -1 : wait_left_ms(deadline_ms), NULL);
		emad_client_close(client);
	}
	if (code == STATUS_EAWAY || code == STATUS_ESHUTDOWN)
		return error_report(daemon_end_wait(&own, pid, wait_left_ms(deadline_ms), timeout_ms < 0), &reason);
	return code;
}

/*
 * A daemon that is ending takes no requests, so its progress is read from /proc. See daemon_end.h.
 */
#include "client/connection/daemon_end.h"

#include "client/connection/patience.h"
#include "client/connection/wait.h"

#include <inttypes.h>
#include <poll.h>
#include <stdio.h>

enum {
	LOOK_EVERY_MS = 10,
	PROGRESS_BYTES = 64 * 1024, /* less may be lines of the log */
};

/* How many bytes a process has written. 0: the kernel does not tell. */
static uint64_t written_bytes(pid_t pid)
{
	char path[32];
	uint64_t bytes;
	FILE *file;

	snprintf(path, sizeof(path), "/proc/%d/io", (int)pid);
	file = fopen(path, "re");
	if (!file)
		return 0;
	if (fscanf(file, "rchar: %*u wchar: %" SCNu64, &bytes) != 1)
		bytes = 0;
	fclose(file);
	return bytes;
}

int daemon_end_wait(const struct own_daemon *own, pid_t pid, int timeout_ms, bool is_renewed)
{
	struct emad_work work = {.text = "writing to disk before the daemon exits"};
	const uint64_t first_bytes = written_bytes(pid);
	int64_t deadline_ms = wait_deadline(timeout_ms);
	int code = 0;

	while (code == 0 && own_daemon_pid(own) == pid) {
		const uint64_t bytes = written_bytes(pid);

		if (bytes >= first_bytes + work.done_bytes + PROGRESS_BYTES) {
			work.done_bytes = bytes - first_bytes;
			work.reported_us = wait_now_us();
			code = patience_report(&work, NULL);
			if (is_renewed)
				deadline_ms = wait_deadline(timeout_ms);
		} else if (wait_left_ms(deadline_ms) == 0) {
			code = STATUS_ETIMEOUT;
		}
		poll(NULL, 0, LOOK_EVERY_MS);
	}
	if (work.done_bytes > 0)
		(void)patience_report(NULL, NULL);
	return code;
}

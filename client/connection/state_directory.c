/*
 * Makes the system calls in a thread, so that the caller's thread can say what it waits for. See state_directory.h.
 */
#include "client/connection/state_directory.h"

#include <errno.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <time.h>
#include <unistd.h>

#include "client/connection/patience.h"
#include "client/connection/wait.h"
#include "proto/system/filesystem.h"
#include "proto/system/user_settings.h"

enum { REPORT_EVERY_S = 1 };

typedef int operation(const struct own_daemon *own);

/* The thread owns it, because a cancelled caller does not wait for the thread. */
struct task {
	operation *run;
	struct own_daemon own;
};

/* What each file of settings said when it was read. There are several if the process has changed HOME. */
static struct reading {
	struct reading *next;
	char settings[PATH_MAX];
	char state_dir[PATH_MAX];
} * _Atomic readings;

static void *task_run(void *argument)
{
	struct task *task = argument;
	const intptr_t result = task->run(&task->own);

	free(task);
	return (void *)result;
}

static bool thread_has_ended(pthread_t thread, void **ret_result)
{
	struct timespec due;

	clock_gettime(CLOCK_REALTIME, &due);
	due.tv_sec += REPORT_EVERY_S;
	return pthread_timedjoin_np(thread, ret_result, &due) == 0;
}

static int run_reporting(operation *run, const struct own_daemon *own, struct reason *reason)
{
	struct emad_work work = {.text = STATE_DIRECTORY_WAITING};
	struct task *task = malloc(sizeof(*task));
	void *result = NULL;
	pthread_t thread;
	int code = 0;

	if (task)
		*task = (struct task){.run = run, .own = *own};
	if (!task || wait_thread_start(&thread, "emad-state-dir", task_run, task) != 0) {
		free(task);
		return run(own);
	}
	while (code == 0 && !thread_has_ended(thread, &result)) {
		work.reported_us = wait_now_us();
		code = patience_report(&work, reason);
	}
	if (code)
		pthread_detach(thread);
	if (work.reported_us)
		(void)patience_report(NULL, NULL);
	return code ? code : (int)(intptr_t)result;
}

static int exists(const struct own_daemon *own)
{
	return access(own->state_dir, F_OK) == 0;
}

static int is_local(const struct own_daemon *own)
{
	struct filesystem filesystem;

	filesystem_find(own->state_dir, &filesystem);
	return filesystem.is_local;
}

static int make(const struct own_daemon *own)
{
	const char *path = own->state_dir;
	char mount_point[PATH_MAX], part[PATH_MAX];
	size_t bytes = 0;
	int error;

	if (!exists(own) && filesystem_recall(own->runtime_dir, path, mount_point) &&
	    !filesystem_is_mounted(mount_point))
		return 0;
	do {
		bytes += 1 + strcspn(path + bytes + 1, "/");
		snprintf(part, sizeof(part), "%.*s", (int)bytes, path);
		error = mkdir(part, 0700) == 0 ? 0 : errno;
		if (error && access(part, F_OK) != 0)
			return -error;
	} while (path[bytes]);
	return 0;
}

static int settings_read(const struct own_daemon *unused)
{
	struct reading *reading = malloc(sizeof(*reading));

	(void)unused;
	if (!reading)
		return -ENOMEM;
	user_settings_path(reading->settings);
	user_settings_state_dir(reading->state_dir);
	reading->next = atomic_load(&readings);
	while (!atomic_compare_exchange_weak(&readings, &reading->next, reading))
		continue;
	return 0;
}

int state_directory_configured(const char **ret_dir, struct reason *reason)
{
	char settings[PATH_MAX];
	int code = 0;

	while (code == 0) {
		user_settings_path(settings);
		for (const struct reading *reading = atomic_load(&readings); reading; reading = reading->next) {
			if (strcmp(reading->settings, settings) == 0) {
				*ret_dir = reading->state_dir;
				return 0;
			}
		}
		code = run_reporting(settings_read, &(struct own_daemon){.state_dir = ""}, reason);
	}
	return code;
}

int state_directory_exists(const struct own_daemon *own, struct reason *reason)
{
	return run_reporting(exists, own, reason);
}

int state_directory_is_local(const struct own_daemon *own, struct reason *reason)
{
	return run_reporting(is_local, own, reason);
}

int state_directory_make(const struct own_daemon *own, struct reason *reason)
{
	const int code = run_reporting(make, own, reason);

	if (code == 0 || code == -ECANCELED)
		return code;
	return reason_set(reason, code,
			  "the state directory '%s' cannot be created: %s. To store the EMAs elsewhere, set "
			  "EMAD_STATE_DIR",
			  own->state_dir, strerrordesc_np(-code));
}

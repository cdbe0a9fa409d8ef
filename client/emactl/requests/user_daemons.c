/*
 * See user_daemons.h.
 */
#include "client/emactl/requests/user_daemons.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "client/connection/neighbours.h"
#include "client/connection/own_daemon.h"
#include "client/connection/state_directory.h"
#include "client/connection/system_daemon.h"
#include "client/connection/url.h"
#include "client/emactl/terminal/suggestion.h"
#include "proto/system/user_settings.h"

static int row_add(void *rows, const struct neighbour *neighbour)
{
	return json_array_append_new(rows, json_pack("{s:o, s:i, s:o}", "job",
						     answer_text(neighbour->job[0] ? neighbour->job : NULL), "pid",
						     (int)neighbour->pid, "url", answer_text(neighbour->url)));
}

json_t *user_daemons_json(const struct emactl *emactl)
{
	json_t *rows = json_array();
	struct own_daemon own;

	if (rows && !daemon_url_named(emactl->url) && own_daemon_find(&own, NULL) == 0)
		(void)neighbours_visit(own.runtime_dir, row_add, rows);
	return rows;
}

void user_daemons_describe(const struct emactl *emactl, char *text, size_t capacity)
{
	json_t *rows = user_daemons_json(emactl);
	bool has_job = false;
	size_t bytes = 0;

	for (size_t i = 0; i < json_array_size(rows) && bytes < capacity; i++) {
		const json_t *row = json_array_get(rows, i);
		const char *job = json_string_value(json_object_get(row, "job"));

		has_job = has_job || job;
		bytes += (size_t)snprintf(text + bytes, capacity - bytes, "%s%s%s (pid %d)", i ? ", " : "",
					  job ? "job " : "outside of jobs", job ? job : "",
					  (int)json_integer_value(json_object_get(row, "pid")));
	}
	if (!has_job)
		text[0] = '\0';
	json_decref(rows);
}

bool user_daemons_are_default(const struct emactl *emactl)
{
	return !daemon_url_named(emactl->url) && !system_daemon_admits(ACCESS_READ) && !system_daemon_is_expected();
}

bool user_daemons_never_ran(const struct emactl *emactl)
{
	char former[PATH_MAX];
	struct own_daemon own;

	/* With --timeout the user waits for a daemon that is about to start. */
	if (emactl->is_timeout_given || !user_daemons_are_default(emactl) || own_daemon_find(&own, NULL) != 0)
		return false;
	return access(own.runtime_dir, F_OK) != 0 && state_directory_exists(&own, NULL) == 0 &&
	       !user_state_dir_former(own.state_dir, former);
}

bool user_daemons_former_find(const struct emactl *emactl, char ret_dir[PATH_MAX])
{
	struct own_daemon own;

	return !daemon_url_named(emactl->url) && !system_daemon_is_used() && own_daemon_find(&own, NULL) == 0 &&
	       user_state_dir_former(own.state_dir, ret_dir);
}

void user_daemons_former_note(const struct emactl *emactl)
{
	char former[PATH_MAX];

	if (user_daemons_former_find(emactl, former))
		output_note(emactl, "older runs remain in the directory that emad used before: %s shows them",
			    emactl_command(emactl, "list", NULL, &(struct suggestion){.state_dir = former}).quoted);
}

void user_daemons_choice_note(const struct emactl *emactl)
{
	static bool is_noted;
	const char *notice = is_noted || daemon_url_named(emactl->url) ? NULL : system_daemon_notice();

	if (!notice)
		return;
	is_noted = true;
	output_note(emactl, "%s", notice);
}

void user_daemons_unlisted_note(const struct emactl *emactl)
{
	/* This is also how the addresses of the instances of emad@.service begin. */
	static const char SERVICE[] = "ipc://" SYSTEM_DAEMON_DIRECTORY;
	char *url = url_complete(emactl->url, NULL);
	const bool is_service = url && strncmp(url, SERVICE, strlen(SERVICE)) == 0;
	struct own_daemon own;

	free(url);
	if (is_service && own_daemon_find(&own, NULL) == 0 && user_state_dir_has_runs(own.state_dir))
		output_note(emactl,
			    "Your own state directory, %s, has runs that the service does not list. To reach them, set "
			    "EMAD_SOCKET=" OWN_DAEMON_URL " for emactl or your script; %s lists them.",
			    own.state_dir,
			    emactl_command(&(struct emactl){.url = OWN_DAEMON_URL}, "list", NULL, NULL).quoted);
}

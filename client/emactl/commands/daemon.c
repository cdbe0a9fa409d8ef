/*
 * ping, status: ask the daemon one question, and print its answer.
 */
#include "client/emactl/emactl.h"

#include "client/connection/own_daemon.h"
#include "client/emactl/requests/ask.h"
#include "client/emactl/requests/user_daemons.h"
#include "client/emactl/terminal/format_number.h"

#include <inttypes.h>
#include <stdio.h>
#include <unistd.h>

#define DAEMON_EXITS                                                                                                  \
	"  69  the daemon cannot be reached\n"                                                                        \
	"  75  it did not answer in time\n"                                                                           \
	"  77  this user may not use its socket\n"

/* ---- ping ----------------------------------------------------------------------------------------------------- */

static int ping_run(struct emactl *emactl)
{
	struct emad_daemon daemon;
	struct emad_client *client;
	int code, status = 0;

	code = emad_client_open(emactl->url, emactl->connect_ms, &client);
	if (code)
		return output_library_error(emactl, code);
	code = emad_hello(client, arguments_limit_ms(emactl), &daemon);
	if (code) {
		status = output_library_error(emactl, code);
	} else if (emactl->is_json) {
		status = output_answer(emactl, json_pack("{s:o, s:o, s:o, s:o, s:o}",
		                                         "agent", answer_text(daemon.agent),
		                                         "instance", answer_number(daemon.instance),
		                                         "pid", answer_number(daemon.pid),
		                                         "uptime_ms", answer_number(daemon.uptime_ms),
		                                         "round_trip_us", answer_number(daemon.round_trip_us)));
	} else if (!emactl->is_quiet) {
		table_write_safe(stdout, daemon.agent);
		printf(" answered in %s (pid %" PRIu64 ", up %s)\n", format_duration_us(daemon.round_trip_us).text,
		       daemon.pid, format_duration_us(daemon.uptime_ms * 1000).text);
	}
	emad_client_close(client);
	return status;
}

const struct command COMMAND_PING = {
	.name = "ping",
	.arguments = "",
	.summary = "check that the daemon responds",
	.text = "Connects to the daemon and prints who it is and how long the answer took. With --quiet, only the\n"
		"exit code tells whether it answered.\n"
		"\nJSON: one object: agent, instance (a number that changes with each start of the daemon), pid,\n"
		"uptime_ms, round_trip_us.\n",
	.examples = "  emactl ping\n"
		    "  emactl ping --quiet || echo 'emad is unreachable'\n"
		    "  emactl ping --timeout 60        # wait until it is there\n"
		    "  emactl --socket tcp://node7:7475 ping --json\n",
	.exits = "  0   the daemon answered\n" DAEMON_EXITS,
	.run = ping_run,
};

/* ---- status --------------------------------------------------------------------------------------------------- */

static const struct field STATUS_FACTS[] = {
	{"agent", "agent", FIELD_TEXT, TABLE_PLAIN},
	{"pid", "pid", FIELD_INTEGER, TABLE_PLAIN},
	{"instance", "instance", FIELD_INTEGER, TABLE_PLAIN},
	{"up", "uptime_ms", FIELD_MS, TABLE_PLAIN},
	{"runtime directory", "runtime_dir", FIELD_TEXT, TABLE_PLAIN},
	{"state directory", "state_dir", FIELD_TEXT, TABLE_PLAIN},
	{"segments directory", "segments_dir", FIELD_TEXT, TABLE_PLAIN},
	{"HTTP", "http_listen", FIELD_TEXT, TABLE_PLAIN},
	{"workers", "workers", FIELD_INTEGER, TABLE_PLAIN},
	{"kernel", "kernel", FIELD_TEXT, TABLE_PLAIN},
	{"requests waiting", "waiting", FIELD_INTEGER, TABLE_PLAIN},
	{"models", "listed", FIELD_INTEGER, TABLE_PLAIN},
	{"models in memory", "models", FIELD_INTEGER, TABLE_PLAIN},
	{"memory", "memory_bytes", FIELD_BYTES, TABLE_PLAIN},
	{"memory limit", "memory_bytes_max", FIELD_BYTES, TABLE_PLAIN},
	{"log", "log", FIELD_TEXT, TABLE_PLAIN},
	/* The last rows are printed only if the limit on open files allows less than the daemon's settings. */
	{"open files limit", "open_files_max", FIELD_INTEGER, TABLE_BAD},
	{"segments limit", "segments_max", FIELD_INTEGER, TABLE_PLAIN},
	{"connections limit", "connections_max", FIELD_INTEGER, TABLE_PLAIN},
};

enum { STATUS_FACT_COUNT = sizeof(STATUS_FACTS) / sizeof(STATUS_FACTS[0]), OPEN_FILES_FACT_COUNT = 3 };

static const struct field CHECKPOINT_FACTS[] = {
	{"last checkpoint", "written_us", FIELD_AGE_US, TABLE_PLAIN},
	{"its model", "model", FIELD_TEXT, TABLE_PLAIN},
	{"its step", "step", FIELD_INTEGER, TABLE_PLAIN},
};

static const struct field FAILING_FACTS[] = {
	{"checkpoint failing", "failing", FIELD_TEXT, TABLE_BAD},
	{"failures in a row", "failures", FIELD_INTEGER, TABLE_BAD},
	{"because", "error", FIELD_TEXT, TABLE_BAD},
};

static const struct field USER_FACTS[] = {
	{"UID", "uid", FIELD_INTEGER, TABLE_PLAIN},
	{"MODELS", "models", FIELD_INTEGER, TABLE_PLAIN},
	{"MEMORY", "memory_bytes", FIELD_BYTES, TABLE_PLAIN},
	{"DISK", "disk_bytes", FIELD_BYTES, TABLE_PLAIN},
	{"TOKEN", "owner_token", FIELD_TEXT, TABLE_PLAIN},
};

static const struct field DAEMON_FACTS[] = {
	{"YOUR DAEMONS ON THIS NODE", "url", FIELD_TEXT, TABLE_PLAIN},
	{"JOB", "job", FIELD_TEXT, TABLE_PLAIN},
	{"PID", "pid", FIELD_INTEGER, TABLE_PLAIN},
};

static const struct field LEFT_FACTS[] = {
	{"NOT LOADED", "model", FIELD_TEXT, TABLE_BAD},
	{"BECAUSE", "error", FIELD_TEXT, TABLE_PLAIN},
};

static const struct field UNREAD_FACTS[] = {
	{"models on disk", "state_dir_error", FIELD_TEXT, TABLE_BAD},
};

/* Prints a table, or nothing if there are no rows. */
static int rows_print(const json_t *rows, const struct field *fields, size_t field_count, bool is_colour)
{
	if (json_array_size(rows) == 0)
		return 0;
	putchar('\n');
	return fields_print_rows(rows, fields, field_count, is_colour, stdout);
}

/* Prints nothing if the daemon has no state directory, or does not say. */
static int checkpoint_print(const json_t *checkpoint, bool is_colour)
{
	int code;

	if (!json_is_object(checkpoint))
		return 0;
	putchar('\n');
	code = fields_print_object(checkpoint, CHECKPOINT_FACTS, sizeof(CHECKPOINT_FACTS) / sizeof(CHECKPOINT_FACTS[0]),
	                           is_colour, stdout);
	if (!code && json_is_string(json_object_get(checkpoint, "failing")))
		code = fields_print_object(checkpoint, FAILING_FACTS, sizeof(FAILING_FACTS) / sizeof(FAILING_FACTS[0]),
		                           is_colour, stdout);
	return code;
}

/* The daemon's answer names its counters, so this command prints new ones as well. */
static int counters_print(const json_t *counters, bool is_colour)
{
	static const struct table_column COLUMNS[] = {{"COUNTER", false}, {"VALUE", true}};
	const bool hides_zeros = isatty(STDOUT_FILENO);
	struct table *table;
	const char *name;
	json_t *value;
	int code;

	if (!json_is_object(counters) || json_object_size(counters) == 0)
		return 0;
	table = table_create(COLUMNS, 2);
	json_object_foreach((json_t *)counters, name, value)
	{
		if (hides_zeros && json_number_value(value) == 0)
			continue;
		table_cell(table, TABLE_PLAIN, "%s", name);
		if (json_is_integer(value))
			table_cell(table, TABLE_PLAIN, "%" JSON_INTEGER_FORMAT, json_integer_value(value));
		else
			table_cell(table, TABLE_PLAIN, "%s",
			           json_is_real(value) ? format_real(json_real_value(value), 10).text : "-");
	}
	putchar('\n');
	code = table_print(table, stdout, is_colour);
	table_destroy(table);
	return code;
}

static int status_print(const struct emactl *emactl, json_t *answer)
{
	json_t *limits = json_object_get(answer, "limits");
	const bool lacks_files = json_is_integer(json_object_get(limits, "open_files_max"));
	int code;

	if (emactl->is_json)
		return output_answer(emactl, json_incref(answer));
	json_object_update_missing(answer, limits);
	code = fields_print_object(answer, STATUS_FACTS, STATUS_FACT_COUNT - (lacks_files ? 0 : OPEN_FILES_FACT_COUNT),
	                           emactl->is_colour, stdout);
	if (!code && json_is_string(json_object_get(answer, "state_dir_error")))
		code = fields_print_object(answer, UNREAD_FACTS, sizeof(UNREAD_FACTS) / sizeof(UNREAD_FACTS[0]),
		                           emactl->is_colour, stdout);
	if (!code)
		code = rows_print(json_object_get(answer, "daemons"), DAEMON_FACTS, sizeof(DAEMON_FACTS) / sizeof(DAEMON_FACTS[0]),
		                  emactl->is_colour);
	if (!code)
		code = rows_print(json_object_get(answer, "users"), USER_FACTS, sizeof(USER_FACTS) / sizeof(USER_FACTS[0]),
		                  emactl->is_colour);
	if (!code)
		code = rows_print(json_object_get(answer, "left_on_disk"), LEFT_FACTS,
		                  sizeof(LEFT_FACTS) / sizeof(LEFT_FACTS[0]), emactl->is_colour);
	if (!code)
		code = checkpoint_print(json_object_get(answer, "checkpoint"), emactl->is_colour);
	if (!code && !emactl->is_quiet)
		code = counters_print(json_object_get(answer, "counters"), emactl->is_colour);
	return code ? output_error(emactl, code, "not enough memory to print the answer") : 0;
}

static int status_run(struct emactl *emactl)
{
	enum { STARTING_MS = 10000 };
	json_t *answer, *list = NULL;
	bool is_starting;
	int status;

	status = ask_json(emactl, emad_status_json, &answer);
	if (status)
		return status;
	/* A daemon that has just started knows the sizes of the stored runs only once it has listed them. */
	is_starting = json_integer_value(json_object_get(answer, "uptime_ms")) < STARTING_MS &&
		      json_is_object(json_object_get(answer, "checkpoint"));
	if ((is_starting || !emactl->is_json) && ask_json(emactl, emad_list_json, &list) == 0 && is_starting) {
		json_decref(answer);
		status = ask_json(emactl, emad_status_json, &answer);
	}
	/* The daemon's status counts only the models in memory. */
	if (!status && list && !emactl->is_json)
		json_object_set(answer, "listed", json_object_get(list, "models"));
	json_decref(list);
	if (status)
		return status;
	if (!daemon_url_named(emactl->url))
		json_object_set_new(answer, "daemons", user_daemons_json(emactl));
	status = status_print(emactl, answer);
	json_decref(answer);
	return status;
}

const struct command COMMAND_STATUS = {
	.name = "status",
	.arguments = "",
	.summary = "show the daemon's state and counters",
	.text = "Shows who the daemon is, what it uses of its limits, and its counters since it started. With --quiet it\n"
		"omits the counters, and on a terminal those that are 0. A '-' is a value that the daemon does not send.\n"
		"\nMemory is the sum that 'emactl list' shows for all models, and room for one push of each\n"
		"disconnected trainer.\n"
		"\nJSON: the daemon's answer as one object: agent, pid, instance, uptime_ms, runtime_dir, state_dir,\n"
		"log (a file's path, journal, or standard error),\n"
		"segments_dir, http_listen, workers, kernel, connections, waiting, models (in memory), memory_bytes,\n"
		"work_bytes (how far allocations and disk jobs under way are),\n"
		"memory_bytes_max, counters; users, whose models these are: uid (null: none), owner_token (a token that\n"
		"maps to no user), models, memory_bytes (what their registrations have allocated), disk_bytes (what their\n"
		"runs take in the state directory); left_on_disk, models\n"
		"that could not be loaded from disk: model, error; state_dir_error, why the models on disk cannot be\n"
		"listed (null: they can); state_dir_volatile, tmpfs or container if the state directory is deleted with\n"
		"that, else null; former_state_dir, which has runs from before state-dir= was changed, or null;\n"
		"ignores_empty_state_dir, whether a per-user daemon has found an empty state-dir= in its settings;\n"
		"checkpoint, null without a state directory: model, step and written_us of the\n"
		"last one that this daemon wrote; writing, an array of model, bytes and written_bytes; failing (a\n"
		"model), failures (in a row), error. Unless you name a daemon, daemons lists your per-user daemons of this\n"
		"node and state directory: job (null: outside of batch jobs), pid, url.\n",
	.examples = "  emactl status\n"
		    "  emactl status --json | jq .counters\n",
	.exits = "  0   done\n" DAEMON_EXITS,
	.run = status_run,
};

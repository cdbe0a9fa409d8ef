/*
 * copy: copies runs with their results, to another state directory or another name.
 */
#include "client/emactl/emactl.h"

#include "client/connection/client.h"
#include "client/emactl/copy/copy_target.h"
#include "client/emactl/requests/ask.h"
#include "client/emactl/terminal/format_number.h"
#include "proto/format/json_member.h"
#include "proto/util/name.h"

#include <errno.h>
#include <inttypes.h>
#include <limits.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/stat.h>
#include <unistd.h>

enum { COPY_TO, COPY_AS };

static const struct command_option COPY_OPTIONS[] = {
	[COPY_TO] = {"to", 0, "STATE_DIR", "the state directory that gets the copy (default: the daemon's own)"},
	[COPY_AS] = {"as", 0, "NAME", "the copy's name (default: the same)"},
	{0},
};

static volatile sig_atomic_t received_signal;

static void on_signal(int number)
{
	received_signal = number;
}

struct copying {
	const struct emactl *emactl;
	struct emad_client *client;
	char from[PATH_MAX];
	const char *to;
};

static int arguments_check(const struct emactl *emactl)
{
	const char *name = emactl->values[COPY_AS];
	struct reason reason;

	if (!name && !emactl->values[COPY_TO])
		return output_error(emactl, EMAD_EARGUMENT, "copy needs --to STATE_DIR, --as NAME, or both");
	if (name && emactl->argument_count > 1)
		return output_error(emactl, EMAD_EARGUMENT, "--as names the copy of one model: name only one");
	if (name && model_name_check(name, strlen(name), &reason))
		return output_error(emactl, EMAD_ENAME, "--as: %s", reason.text);
	if (name && (strlen(name) > RUN_NAME_BYTES_MAX || strstr(name, "@run-")))
		return output_error(emactl, EMAD_ENAME,
				    "--as: only an archived run can have that name: choose another");
	return 0;
}

static int source_locate(struct copying *copying)
{
	const struct emactl *emactl = copying->emactl;
	json_t *status = NULL;
	const int exit_status = copying->client->directory ? 0 : ask_json(emactl, emad_status_json, &status);

	(void)snprintf(copying->from, sizeof(copying->from), "%s",
		       copying->client->directory ? copying->client->directory : member_string(status, "state_dir"));
	json_decref(status);
	if (exit_status)
		return exit_status;
	if (!copying->from[0])
		return output_error(emactl, EMAD_EARGUMENT,
				    "this daemon has no state directory, so it has no files to copy");
	if (client_is_remote(copying->client) || eaccess(copying->from, R_OK | X_OK) != 0)
		return output_error(
			emactl, -EACCES,
			"you cannot copy runs from here, because only the daemon's user and root can read %s, on "
			"the daemon's host. Ask an administrator for the copy, or export the versions that you need",
			copying->from);
	return 0;
}

/* Has the daemon write what it has only in memory. */
static int model_prepare(const struct copying *copying, const char *model, const char *name)
{
	const struct emactl *emactl = copying->emactl;
	struct reason reason = {""};
	json_error_t complaint;
	json_t *shown = NULL;
	char *text;
	int code = emad_summary_json(copying->client, model, emactl->timeout_ms, &text), status;

	if (!code) {
		shown = fields_parse(text, &complaint);
		emad_free(text);
	}
	if (!code && member_number(shown, "memory_bytes", 0) > 0 && !member_is_true(shown, "provisional"))
		code = emad_checkpoint(copying->client, model, emactl->timeout_ms, NULL);
	if (code)
		status = output_library_error(emactl, code);
	else if (member_is_true(shown, "provisional"))
		status = output_error(
			emactl, EMAD_EBUSY,
			"a job has loaded a state into '%s', which may still be undone: try again once that "
			"job has updated the EMA or has ended",
			model);
	else
		status = (code = copy_target_check(copying->to, name, &reason))
				 ? output_error(emactl, code, "%s", reason.text)
				 : 0;
	json_decref(shown);
	return status;
}

/* Root writes as the directory's owner, so that a daemon of that user can use the files. */
static int owner_write(struct copy_source *source, const char *to, const char *name, struct copy_meter *meter,
		       struct reason *reason)
{
	const gid_t group = getegid();
	struct stat directory;
	const bool is_foreign = geteuid() == 0 && stat(to, &directory) == 0 && directory.st_uid != 0;
	int code = is_foreign && (setegid(directory.st_gid) != 0 || seteuid(directory.st_uid) != 0) ? -errno : 0;

	if (!code)
		code = copy_target_write(source, to, name, meter, reason);
	return is_foreign && (seteuid(0) != 0 || setegid(group) != 0) ? -errno : code;
}

static void copy_print(const struct copying *copying, const char *model, const char *name,
		       const struct copy_source *source)
{
	const uint64_t step = source->items[0].summary.name.step;

	if (copying->emactl->is_json) {
		(void)output_answer(copying->emactl,
				    json_pack("{s:o, s:o, s:o, s:o, s:o}", "model", answer_text(model), "copy",
					      answer_text(name), "state_dir", answer_text(copying->to), "step",
					      answer_number(step), "bytes", answer_number(source->bytes)));
	} else if (!copying->emactl->is_quiet) {
		printf("%s: copied at step %" PRIu64 " as %s, %s in ", model, step, name,
		       format_bytes(source->bytes).text);
		table_write_safe(stdout, copying->to);
		putchar('\n');
	}
	(void)fflush(stdout);
}

static int model_copy(const struct copying *copying, const char *model, const char *name)
{
	const struct emactl *emactl = copying->emactl;
	struct copy_meter meter = {.signal = &received_signal};
	struct reason reason = {""};
	struct copy_source source;
	int code = copy_source_open(&source, copying->from, model, &reason);

	if (!code && source.items[0].is_version)
		code = reason_set(&reason, STATUS_EARGUMENT,
				  "'%s' is one version of a run: export it, or copy that run", model);
	progress_begin(&meter.progress, !emactl->is_json && !emactl->is_quiet);
	meter.total_bytes = source.bytes;
	if (!code)
		code = owner_write(&source, copying->to, name, &meter, &reason);
	progress_end(&meter.progress);
	if (!code)
		copy_print(copying, model, name, &source);
	copy_source_close(&source);
	if (received_signal) {
		(void)signal(received_signal, SIG_DFL);
		(void)raise(received_signal);
	}
	return code ? output_error(emactl, code, "%s", reason.text[0] ? reason.text : status_text(code)) : 0;
}

/* A daemon that has its state directory to itself would otherwise find a copy there only within an hour. */
static void rescan_request(const struct copying *copying)
{
	const int64_t deadline_ms = client_deadline(client_timeout(copying->client, copying->emactl->timeout_ms));
	struct request request = {.operation = OP_LIST};
	struct client_answer answer;

	request_set(&request, rescan, true);
	if (client_ask(copying->client, &request, deadline_ms, &answer, &(struct reason){""}) == 0)
		client_answer_finish(&answer);
}

static int copy_run(struct emactl *emactl)
{
	const char *name = emactl->values[COPY_AS];
	struct copying copying = {.emactl = emactl};
	struct rlimit files;
	int status = arguments_check(emactl);

	if (status || (status = ask_connect(emactl, &copying.client)) != 0)
		return status;
	copying.to = emactl->values[COPY_TO] ? emactl->values[COPY_TO] : copying.from;
	status = source_locate(&copying);
	for (unsigned i = 0; !status && i < emactl->argument_count; i++)
		status = model_prepare(&copying, emactl->arguments[i], name ? name : emactl->arguments[i]);
	/* All files of a run are open at once. */
	if (getrlimit(RLIMIT_NOFILE, &files) == 0)
		(void)setrlimit(RLIMIT_NOFILE, &(struct rlimit){files.rlim_max, files.rlim_max});
	(void)signal(SIGINT, on_signal);
	(void)signal(SIGTERM, on_signal);
	if (signal(SIGHUP, on_signal) == SIG_IGN)
		(void)signal(SIGHUP, SIG_IGN);
	for (unsigned i = 0; !status && i < emactl->argument_count; i++)
		status = model_copy(&copying, emactl->arguments[i], name ? name : emactl->arguments[i]);
	if (!copying.client->directory)
		rescan_request(&copying);
	emad_client_close(copying.client);
	return status;
}

const struct command COMMAND_COPY = {
	.name = "copy",
	.arguments = "MODEL...",
	.argument_count_min = 1,
	.argument_count_max = UINT_MAX,
	.summary = "copy runs to another state directory or name",
	.text = "Copies the current run of each model: its newest version, marked checkpoints, scores, best versions and\n"
		"snapshots. The copy can be continued and tuned. It appears whole or not at all, also while the run trains,\n"
		"and never replaces a run. The checksums of all files are compared on the way.\n"
		"\nIt reads the daemon's files, so run it on the daemon's host, as its user or as root. A run that is sharded\n"
		"over several nodes is refused. If --to names the directory of another service, reload that afterwards.\n"
		"\nJSON: one object a line: model, copy (its name), state_dir, step, bytes.\n",
	.options = COPY_OPTIONS,
	.examples = "  emactl copy run42/net --to /mnt/backup/emad\n"
		    "  emactl copy run42/net --as run42/net-longer\n",
	.exits = "  0   copied\n"
		 "  64  the command line is wrong\n"
		 "  65  the name is taken, a file is damaged, or the run is sharded\n"
		 "  66  no such model, or a best version is missing\n"
		 "  69  the daemon cannot be reached\n"
		 "  74  reading or writing failed\n"
		 "  77  this user may not read the daemon's files\n",
	.run = copy_run,
};

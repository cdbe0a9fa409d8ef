/*
 * See run_inputs.h.
 */
#include "client/emactl/files/run_inputs.h"

#include "client/emactl/files/kept_files.h"
#include "client/emactl/requests/ask.h"
#include "client/emactl/requests/best.h"
#include "client/emactl/requests/whole_runs.h"
#include "client/emactl/tensors/model_or_file.h"
#include "client/emactl/terminal/file_progress.h"
#include "proto/util/name.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static bool names_run(const char *text)
{
	return access(text, F_OK) != 0 && errno == ENOENT && !model_or_file_is_file(text) &&
	       !kept_files_is_weights(text) && model_name_check(text, strlen(text), NULL) == 0;
}

static void characters_replace(char *text, char from, char to)
{
	for (char *at = strchr(text, from); at; at = strchr(at, from))
		*at = to;
}

static int directory_make(const struct emactl *emactl, const char *output, struct run_inputs *inputs)
{
	const char *temporary = getenv("TMPDIR");
	struct reason reason = {""};
	char beside[PATH_MAX];
	int code;

	(void)snprintf(beside, sizeof(beside), "%s/emad-merge", temporary ? temporary : "/var/tmp");
	code = scratch_open(&inputs->scratch, output ? output : beside, &reason);
	if (code)
		(void)output_error(emactl, code, "%s", reason.text);
	return code ? file_progress_exit_status(-EACCES) : 0;
}

/* Fails unless this client has the whole model. Mistyped paths end here, too. */
static int whole_check(const struct emactl *emactl, struct emad_client *client, const char *model, const char *profile)
{
	static const char *const none[1];
	const struct emad_view_options options = {.timeout_ms = emactl->timeout_ms, .tensors = none};
	struct emad_view *view;
	int status = emad_view_open_with(client, model, profile, &options, &view);

	if (status == EMAD_ENOMODEL)
		return output_error(emactl, status, "there is no file '%s', and %s", model, emad_error());
	if (status)
		return output_library_error(emactl, status);
	output_warnings(emactl, emad_view_warning(view));
	status = model_or_file_check_whole(emactl, view, model, false);
	emad_view_close(view);
	return status;
}

static int version_export(const struct emactl *emactl, struct emad_client *client, const struct best *version,
			  const char *directory, char **ret_path)
{
	const char *profile = version->profile[0] ? version->profile : NULL;
	struct file_progress copying;
	const struct emad_export_options options = {
		.timeout_ms = emactl->timeout_ms, .progress = file_progress_progress, .context = &copying};
	int code = whole_check(emactl, client, version->model, profile);

	if (code)
		return code;
	if (asprintf(ret_path, "%s/%s%s%s", directory, version->model, profile ? ":" : "", version->profile) < 0) {
		*ret_path = NULL;
		return output_error(emactl, EMAD_EMEMORY, "not enough memory for a path");
	}
	characters_replace(*ret_path + strlen(directory) + 1, '/', '%');
	file_progress_begin(&copying, emactl);
	code = emad_export(client, version->model, profile, *ret_path, &options, NULL);
	file_progress_end(&copying);
	return code ? file_progress_error(emactl, code) : 0;
}

/* Each run gets a client of its own, because a sharded one is read from the nodes' directories. */
static int run_export(const struct emactl *emactl, const char *text, const char *best, const char *directory,
		      char **ret_path)
{
	char model[MODEL_NAME_BYTES_MAX + 1];
	const char *profile = NULL;
	struct emad_client *client;
	struct best version;
	int status = ask_open(emactl, &client);

	if (status)
		return output_error(emactl, best ? status : -ENOENT,
				    "there is no file '%s', and no daemon with such a run: %s", text, emad_error());
	status = model_or_file_split(emactl, client, text, model, &profile);
	if (!status && best)
		status = best_find(emactl, client, &(struct best_request){model, best, profile}, &version);
	else if (!status)
		(void)snprintf(version.model, sizeof(version.model), "%s", model);
	if (profile || !best)
		(void)snprintf(version.profile, sizeof(version.profile), "%s", profile ? profile : "");
	if (!status)
		status = whole_runs_reopen(emactl, version.model, &client);
	if (!status)
		status = version_export(emactl, client, &version, directory, ret_path);
	emad_client_close(client);
	return status;
}

int run_inputs_open(const struct emactl *emactl, const char *best, const char *output, struct run_inputs *ret_inputs)
{
	int status = 0;

	*ret_inputs = (struct run_inputs){.paths = calloc(emactl->argument_count, sizeof(char *))};
	for (unsigned i = 0; ret_inputs->paths && !status && i < emactl->argument_count; i++) {
		const char *text = emactl->arguments[i];
		char **path = &ret_inputs->paths[ret_inputs->count++];

		if (best && kept_files_is_weights(text))
			return output_error(emactl, EMAD_EARGUMENT,
					    "--best chooses among the versions of runs, but %s is a file", text);
		if (!best && !names_run(text)) {
			*path = strdup(text);
			status = *path ? 0 : output_error(emactl, EMAD_EMEMORY, "not enough memory for a path");
			continue;
		}
		status = run_inputs_has_runs(ret_inputs) ? 0 : directory_make(emactl, output, ret_inputs);
		if (!status)
			status = run_export(emactl, text, best, ret_inputs->scratch.directory.path, path);
	}
	return ret_inputs->paths ? status : output_error(emactl, EMAD_EMEMORY, "not enough memory for the paths");
}

bool run_inputs_has_runs(const struct run_inputs *inputs)
{
	return inputs->scratch.directory.path[0] != '\0';
}

void run_inputs_name(struct emad_sum *sum)
{
	for (size_t i = 0; i < sum->part_count; i++) {
		char *path = (char *)(uintptr_t)sum->parts[i].path;
		const char *name = temporary_shown(path);

		if (name != path)
			characters_replace(memmove(path, name, strlen(name) + 1), '%', '/');
	}
}

int run_inputs_error(const struct emactl *emactl, const struct run_inputs *inputs, int code, const char *text)
{
	struct reason reason;

	(void)reason_set(&reason, code, "%s", text);
	if (run_inputs_has_runs(inputs))
		characters_replace(reason.text, '%', '/');
	return output_error(emactl, code, "%s", reason.text);
}

void run_inputs_close(struct run_inputs *inputs)
{
	scratch_close(&inputs->scratch);
	for (unsigned i = 0; i < inputs->count; i++)
		free(inputs->paths[i]);
	free(inputs->paths);
}

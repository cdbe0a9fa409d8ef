/*
 * Opens and reads an average or a file, whichever was named. See model_or_file.h.
 */
#include "client/emactl/tensors/model_or_file.h"

#include "client/emactl/requests/ask.h"
#include "client/emactl/terminal/table.h"
#include "client/emactl/terminal/transfer.h"
#include "client/view/view.h"
#include "proto/format/own_names.h"
#include "proto/util/name.h"
#include "proto/util/nearest.h"
#include "proto/util/sentence.h"

#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>

bool model_or_file_is_file(const char *text)
{
	struct stat facts;

	if (text[0] == '/' || strncmp(text, "./", 2) == 0 || strncmp(text, "../", 3) == 0 ||
	    name_ends(text, ".safetensors"))
		return true;
	return stat(text, &facts) == 0 && S_ISREG(facts.st_mode);
}

/* Whether the daemon has the average. profile NULL: any average of the model. Asks for no tensors. */
static bool average_exists(struct emad_client *client, const char *model, const char *profile)
{
	static const char *const none[1];
	const struct emad_view_options options = {.timeout_ms = 0, .tensors = none};
	struct emad_view *view = NULL;
	const int code = emad_view_open_with(client, model, profile, &options, &view);

	emad_view_close(view);
	return code != EMAD_ENOMODEL && code != EMAD_ENOPROFILE && code != EMAD_ENAME;
}

/* Checks how a model's name is written, as far as that needs no daemon. */
static int text_check(const struct emactl *emactl, const char *text)
{
	const char *colon = strrchr(text, ':');
	const size_t bytes = colon ? (size_t)(colon - text) : strlen(text);

	if (colon && !colon[1])
		return output_error(emactl, EMAD_EARGUMENT,
				    "'%s': the EMA's name is missing after the colon. Remove the colon, or add a "
				    "name, as in MODEL:ema",
				    text);
	if (bytes <= MODEL_NAME_BYTES_MAX)
		return 0;
	return output_error(emactl, EMAD_ENAME,
			    "the model's name is too long: at most %d bytes are allowed, and '%.*s...' has %zu",
			    RUN_NAME_BYTES_MAX, sentence_name_bytes(text), text, bytes);
}

int model_or_file_split(const struct emactl *emactl, struct emad_client *client, const char *text,
                        char model[MODEL_NAME_BYTES_MAX + 1], const char **ret_profile)
{
	const char *colon = strrchr(text, ':');
	const int status = text_check(emactl, text);

	if (status)
		return status;
	*ret_profile = colon ? colon + 1 : NULL;
	snprintf(model, MODEL_NAME_BYTES_MAX + 1, "%.*s", colon ? (int)(colon - text) : MODEL_NAME_BYTES_MAX, text);
	if (colon && !average_exists(client, model, colon + 1) && strlen(text) <= MODEL_NAME_BYTES_MAX &&
	    average_exists(client, text, NULL)) {
		*ret_profile = NULL;
		strcpy(model, text);
	}
	return 0;
}

static int file_open(const struct emactl *emactl, struct model_or_file *operand)
{
	struct reason reason = {""};
	int code;

	operand->is_file = true;
	code = input_file_begin_reading(operand->text, &operand->source, &operand->owned, &reason);
	if (code)
		return output_error(emactl, code, "%s", reason.text);
	operand->contents = operand->owned;
	return 0;
}

enum { OPEN_ATTEMPTS = 3 };

static int model_open(const struct emactl *emactl, struct model_or_file *operand, const char *tensor,
                      struct emad_client *client)
{
	const struct emad_view_options options = {
		.timeout_ms = emactl->timeout_ms,
		.tensors = tensor ? &tensor : NULL,
		.tensor_count = 1,
	};
	struct transfer transfer;
	struct reason reason = {""};
	int code = EMAD_EREVOKED, status;

	status = model_or_file_split(emactl, client, operand->text, operand->model, &operand->profile);
	if (status)
		return status;
	transfer_begin(&transfer, emactl, client);
	/* The daemon may take the version back while this process opens it, if the process is stopped meanwhile. */
	for (int i = 0; i < OPEN_ATTEMPTS && code == EMAD_EREVOKED; i++) {
		emad_view_close(operand->view);
		operand->view = NULL;
		code = emad_view_open_with(client, operand->model, operand->profile, &options, &operand->view);
		if (!code)
			code = emad_view_info(operand->view, &operand->info);
	}
	transfer_end(&transfer);
	if (code)
		return output_library_error(emactl, code);
	output_warnings(emactl, emad_view_warning(operand->view));
	code = view_tensors(operand->view, &operand->contents, &reason);
	return code ? output_error(emactl, code, "%s", reason.text) : 0;
}

int model_or_file_connect(const struct emactl *emactl, char *const *texts, unsigned count, struct emad_client **ret_client)
{
	bool needs_daemon = false;
	int status;

	for (unsigned i = 0; i < count; i++) {
		if (model_or_file_is_file(texts[i]))
			continue;
		status = text_check(emactl, texts[i]);
		if (status)
			return status;
		needs_daemon = true;
	}
	*ret_client = NULL;
	return needs_daemon ? ask_connect(emactl, ret_client) : 0;
}

int model_or_file_open(const struct emactl *emactl, struct model_or_file *operand, const char *text, const char *tensor,
                       struct emad_client *client)
{
	*operand = (struct model_or_file){.text = text, .source.fd = -1};
	return model_or_file_is_file(text) ? file_open(emactl, operand) : model_open(emactl, operand, tensor, client);
}

/* On how many nodes daemons average the model together, and which of them has this part. 1: the view has all of it. */
static int nodes_of(struct emad_view *view, int *ret_node)
{
	const char *text = view ? emad_view_metadata(view, "emad.attributes") : NULL;
	json_t *attributes = text ? json_loads(text, 0, NULL) : NULL;
	const json_t *mark = json_object_get(attributes, "emad.nodes");
	const int count = (int)json_integer_value(json_object_get(mark, "nodes"));

	*ret_node = (int)json_integer_value(json_object_get(mark, "node"));
	json_decref(attributes);
	return count > 1 ? count : 1;
}

int model_or_file_check_whole(const struct emactl *emactl, struct emad_view *view, const char *model, bool will_part_do)
{
	int node, count = nodes_of(view, &node);

	if (will_part_do || count == 1)
		return 0;
	return output_error(emactl, EMAD_EMANIFEST,
	                    "this daemon has only a shard of '%s' (node %d of %d). To read the whole model, list all "
	                    "nodes' daemons with --socket URL,URL. After the job has ended, export it with --from DIR "
	                    "in place of --socket, where DIR holds all nodes' state directories%s",
	                    model, node, count,
	                    strstr("publish merge", emactl->command->name) ? ""
	                                                                  : ". To read only this shard, pass --part");
}

void model_or_file_close(struct model_or_file *operand)
{
	emad_view_close(operand->view);
	safetensors_destroy(operand->owned);
	input_file_close(&operand->source);
	*operand = (struct model_or_file){.source.fd = -1};
}

int model_or_file_read(struct model_or_file *operand, uint64_t offset, void *bytes, size_t byte_count, struct reason *reason)
{
	if (operand->is_file)
		return input_file_read(&operand->source, offset, bytes, byte_count, reason);
	memcpy(bytes, operand->info.image + offset, byte_count);
	return 0;
}

int model_or_file_check(struct model_or_file *operand, struct reason *reason)
{
	return operand->view ? view_check(operand->view, reason) : 0;
}

const struct safetensors_entry *model_or_file_find(const struct emactl *emactl, const struct model_or_file *operand, const char *name,
                                                   int *ret_status)
{
	const struct safetensors *contents = operand->contents;
	const struct safetensors_entry *entry = own_names_find(contents, NULL, name);
	const char **names, *nearest = NULL;

	if (entry)
		return entry;
	names = calloc((size_t)contents->entry_count + 1, sizeof(*names));
	for (uint32_t i = 0; names && i < contents->entry_count; i++)
		names[i] = contents->entries[i].name;
	if (names)
		nearest = nearest_close(name, names);
	*ret_status = output_error(emactl, -ENOENT, "%s holds no tensor '%s'%s%s%s", operand->text, name,
	                           nearest ? "; did you mean '" : "", nearest ? nearest : "", nearest ? "'?" : "");
	free(names);
	return NULL;
}

static const char *profile_name(const struct model_or_file *operand)
{
	const char *name = operand->profile ? operand->profile : safetensors_metadata_get(operand->contents, "emad.profile");

	return name ? name : "";
}

json_t *model_or_file_answer(const struct model_or_file *operand)
{
	if (operand->is_file)
		return json_pack("{s:o}", "file", answer_text(operand->text));
	return json_pack("{s:o, s:o, s:o, s:o}",
	                 "model", answer_text(operand->model), "profile", answer_text(profile_name(operand)),
	                 "version", answer_number(operand->info.version), "step", answer_number(operand->info.step));
}

void model_or_file_print(const struct model_or_file *operand)
{
	int node, count = nodes_of(operand->view, &node);

	if (operand->is_file) {
		table_write_safe(stdout, operand->text);
		return;
	}
	table_write_safe(stdout, operand->model);
	putchar(':');
	table_write_safe(stdout, profile_name(operand));
	printf(", version %" PRIu64 ", step %" PRIu64, operand->info.version, operand->info.step);
	if (count > 1)
		printf(", the shard of node %d of %d", node, count);
}

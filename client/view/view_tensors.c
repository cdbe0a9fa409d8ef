/*
 * Finds the tensors of a view, and reads them in place or converted.
 */
#include "client/view/view.h"

#include "client/connection/error.h"
#include "client/connection/wait.h"
#include "client/files/output_dtype.h"
#include "client/view/view_inner.h"
#include "proto/format/own_names.h"
#include "proto/tensor/convert.h"
#include "proto/util/sentence.h"

#include <errno.h>
#include <inttypes.h>
#include <search.h>
#include <stdlib.h>
#include <string.h>

enum {
	TENSORS_PER_QUESTION = 50, /* how many the library could parse while it waits for one answer of the daemon */
	ANSWER_MS = 100,           /* a daemon that takes longer stands still, and the library reads the header itself */
};

/* Finds the model's own name for a stored one. It is borrowed until the view is closed. */
static int own_name_lend(struct emad_view *view, const char *stored, const char **ret_name, struct reason *reason)
{
	if (!view->own_names) {
		const struct safetensors *metadata;
		const int code = view_metadata(view, &metadata, reason);

		if (code)
			return code;
		view->own_names = own_names_read(metadata);
		view->given_names = view->own_names ? json_object() : NULL;
		view->own_names = view->own_names ? view->own_names : json_null();
	}
	if (!json_is_null(view->own_names) && !json_object_get(view->given_names, stored) &&
	    json_object_set_new(view->given_names, stored, json_string(own_name_of(view->own_names, stored).text)))
		return -ENOMEM;
	*ret_name = view->given_names ? json_string_value(json_object_get(view->given_names, stored)) : stored;
	return 0;
}

static int view_tensor(struct emad_view *view, const struct safetensors_entry *entry,
                       struct emad_view_tensor *ret_tensor, struct reason *reason)
{
	const char *name;
	const int code = own_name_lend(view, entry->name, &name, reason);

	if (code)
		return code;
	*ret_tensor = (struct emad_view_tensor){
		.name = name,
		.dtype = (enum emad_dtype)entry->dtype,
		.dimension_count = entry->dimension_count,
		.shape = entry->extents,
		.data = view->facts.image + entry->offset,
		.bytes = entry->bytes,
	};
	return 0;
}

/* Finds a tensor by its index. */
static int view_entry(struct emad_view *view, uint64_t index, const struct safetensors_entry **ret_entry,
                      struct reason *reason)
{
	int code = view_parse(view, reason);

	if (code)
		return code;
	if (index >= view->tensors->entry_count)
		return reason_set(reason, -ENOENT, "tensor index %" PRIu64 " is out of range for %u tensors", index,
		                  view->tensors->entry_count);
	*ret_entry = &view->tensors->entries[index];
	return 0;
}

int emad_view_tensor(struct emad_view *view, uint64_t index, struct emad_view_tensor *ret_tensor)
{
	const struct safetensors_entry *entry = NULL;
	struct reason reason = {.text = ""};
	int code = view_usable(view, &reason);

	if (code == 0 && !ret_tensor)
		code = reason_set(&reason, STATUS_EARGUMENT, "ret_tensor is NULL");
	if (code == 0)
		code = view_entry(view, index, &entry, &reason);
	if (code == 0)
		code = view_tensor(view, entry, ret_tensor, &reason);
	return error_report(code, &reason);
}

static int found_compare(const void *left, const void *right)
{
	const struct safetensors *a = left, *b = right;

	return strcmp(a->entries->name, b->entries->name);
}

/*
 * Asks the daemon what the image's header says of a tensor. The request is one for the version that the view has already.
 * -ENOENT: the daemon has not said it, for whatever reason, and the caller needs the whole header.
 */
static int entry_ask(struct emad_view *view, const char *name, struct safetensors **ret_found)
{
	struct request request = {.operation = OP_VIEW};
	struct client_message question = {.request = &request};
	struct safetensors *found = NULL;
	struct client_answer answer;
	char *names = view_names(&name, 1, &question.body_bytes);
	int code;

	if (!names)
		return -ENOENT;
	question.body = names;
	request_set(&request, model, text_of(view->model));
	if (view->profile)
		request_set(&request, profile, text_of(view->profile));
	request_set(&request, step, view->facts.step);
	code = client_attach_exchange(view->connection, &question, wait_deadline(ANSWER_MS), &answer, NULL);
	free(names);
	if (code)
		return -ENOENT;
	if (answer.reply.version == view->facts.version && answer.reply.segment == view_slot(view)->segment.segment)
		(void)safetensors_parse_excerpt(answer.body, answer.body_bytes, view->region_bytes, &found, NULL);
	client_answer_finish(&answer);
	if (found && found->entry_count == 1 && strcmp(found->entries->name, name) == 0) {
		*ret_found = found;
		return 0;
	}
	safetensors_destroy(found);
	return -ENOENT;
}

/*
 * Finds a tensor by its name without reading what the header says of the others. -ENOENT: the caller needs the whole header. That is
 * so as well when the questions to the daemon have taken as long as parsing all tensors would.
 */
static int entry_find(struct emad_view *view, const char *name, const struct safetensors_entry **ret_entry)
{
	struct safetensors_entry named = {.name = (char *)(uintptr_t)name};
	const struct safetensors wanted = {.entries = &named};
	struct safetensors **node = tfind(&wanted, &view->found, found_compare), *found;

	if (node) {
		*ret_entry = (*node)->entries;
		return 0;
	}
	if (++view->question_count * TENSORS_PER_QUESTION > view->image_tensor_count || entry_ask(view, name, &found) != 0)
		return -ENOENT;
	if (!tsearch(found, &view->found, found_compare)) {
		safetensors_destroy(found);
		return -ENOMEM;
	}
	*ret_entry = found->entries;
	return 0;
}

/* Finds a tensor by its name. */
static int view_named_entry(struct emad_view *view, const char *name, const struct safetensors_entry **ret_entry,
                            struct reason *reason)
{
	int code = view->tensors ? -ENOENT : entry_find(view, name, ret_entry);
	const char *own = name;

	if (code != -ENOENT)
		return code;
	code = view_parse(view, reason);
	if (code)
		return code;
	*ret_entry = own_names_find(view->tensors, NULL, name);
	if (*ret_entry && strcmp((*ret_entry)->name, name) != 0)
		code = own_name_lend(view, (*ret_entry)->name, &own, reason);
	if (code || (*ret_entry && strcmp(own, name) == 0))
		return code;
	return reason_set(reason, -ENOENT, "model '%s' has no tensor '%s' in this EMA", view->model, name);
}

int emad_view_find(struct emad_view *view, const char *name, struct emad_view_tensor *ret_tensor)
{
	const struct safetensors_entry *entry = NULL;
	struct reason reason = {.text = ""};
	int code = view_usable(view, &reason);

	if (code == 0 && (!name || !ret_tensor))
		code = reason_set(&reason, STATUS_EARGUMENT, "%s is NULL", name ? "ret_tensor" : "name");
	if (code == 0)
		code = view_named_entry(view, name, &entry, &reason);
	if (code == 0)
		code = view_tensor(view, entry, ret_tensor, &reason);
	return error_report(code, &reason);
}

static int view_read(struct emad_view *view, const struct safetensors_entry *entry, enum emad_served_dtype served,
                     void *buffer, uint64_t buffer_bytes, struct reason *reason)
{
	const enum dtype dtype = output_dtype_kept(served ? served : view->served, entry->dtype);
	const uint64_t count = entry->bytes / dtype_bytes(entry->dtype);
	uint64_t bytes;

	if (view->served && served && served != view->served)
		return reason_set(reason, STATUS_EARGUMENT,
		                  "this EMA version was opened as %s, and cannot be read as %s: open it again with "
		                  "that dtype",
		                  dtype_name(output_dtype_kept(view->served, DTYPE_F32)), dtype_name(output_dtype_kept(served, DTYPE_F32)));
	if (__builtin_mul_overflow(count, dtype_bytes(dtype), &bytes) || bytes > buffer_bytes)
		return reason_set(reason, STATUS_EARGUMENT,
		                  "the buffer is too small for tensor '%.*s': %" PRIu64 " elements of dtype %s do not "
		                  "fit into %" PRIu64 " bytes",
		                  sentence_name_bytes(entry->name), entry->name, count, dtype_name(dtype), buffer_bytes);
	if (count > 0 && !buffer)
		return reason_set(reason, STATUS_EARGUMENT, "buffer is NULL");
	convert_elements(entry->dtype, view->facts.image + entry->offset, dtype, buffer, count);
	return view_check(view, reason);
}

int emad_view_read(struct emad_view *view, uint64_t index, enum emad_served_dtype dtype, void *buffer,
                   uint64_t buffer_bytes)
{
	const struct safetensors_entry *entry = NULL;
	struct reason reason = {.text = ""};
	int code = view_usable(view, &reason);

	if (code == 0)
		code = output_dtype_check(dtype, &reason);
	if (code == 0)
		code = view_entry(view, index, &entry, &reason);
	if (code == 0)
		code = view_read(view, entry, dtype, buffer, buffer_bytes, &reason);
	return error_report(code, &reason);
}

int emad_view_read_named(struct emad_view *view, const char *name, enum emad_served_dtype dtype, void *buffer,
                         uint64_t buffer_bytes)
{
	const struct safetensors_entry *entry = NULL;
	struct reason reason = {.text = ""};
	int code = view_usable(view, &reason);

	if (code == 0 && !name)
		code = reason_set(&reason, STATUS_EARGUMENT, "name is NULL");
	if (code == 0)
		code = output_dtype_check(dtype, &reason);
	if (code == 0)
		code = view_named_entry(view, name, &entry, &reason);
	if (code == 0)
		code = view_read(view, entry, dtype, buffer, buffer_bytes, &reason);
	return error_report(code, &reason);
}

const char *emad_view_metadata(struct emad_view *view, const char *key)
{
	const struct safetensors *metadata = NULL;
	struct reason reason = {.text = ""};
	int code = view_usable(view, &reason);

	if (code == 0 && !key)
		code = reason_set(&reason, STATUS_EARGUMENT, "key is NULL");
	if (code == 0)
		code = view_metadata(view, &metadata, &reason);
	if (code) {
		error_report(code, &reason);
		return NULL;
	}
	return safetensors_metadata_get(metadata, key);
}

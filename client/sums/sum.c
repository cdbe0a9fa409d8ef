/*
 * Has the files of a sum added up, and makes the report. See sum.h.
 */
#include "client/sums/sum.h"

#include "client/files/output_dtype.h"
#include "client/sums/posthoc_weights.h"
#include "proto/util/name.h"
#include "proto/util/number.h"

#include <errno.h>
#include <inttypes.h>
#include <jansson.h>
#include <math.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { NUMBER_BYTES = 48, PAIR_COUNT_MAX = 8 };

/* The report. The caller sees only its first member. */
struct sum {
	struct emad_sum public;
	struct emad_sum_part *parts; /* owned, with their strings */
	struct warnings warning;
};

static int dtype_choose(const char *name, enum dtype *ret_dtype, struct reason *reason)
{
	enum emad_served_dtype served;
	int code;

	if (!name) {
		*ret_dtype = DTYPE_COUNT;
		return 0;
	}
	code = output_dtype_parse(name, &served, reason);
	if (code == 0)
		*ret_dtype = output_dtype_kept(served, DTYPE_F32);
	return code;
}

int sum_request_check(const struct sum_request *request, struct reason *reason)
{
	enum dtype dtype;
	int code = profile_name_check(request->profile, strlen(request->profile), reason);

	return code ? code : dtype_choose(request->dtype, &dtype, reason);
}

/* Names each input by its run, or else by its file without the directory, which may be private. The caller frees it. */
static char *inputs_text(const struct parts *parts)
{
	json_t *inputs = json_array();
	char *text;
	int code = 0;

	for (const struct part *part = parts->items; part < parts->items + parts->count; part++) {
		const char *name = part->model ? part->model : basename(part->path);

		code |= json_array_append_new(inputs, json_pack("{s:s?, s:s*, s:o*, s:f}", "name", utf8_check(name, strlen(name)) ? name : NULL,
		                                                "profile", part->profile, "step",
		                                                part->has_step ? json_integer((json_int_t)part->step) : NULL,
		                                                "weight", part->weight));
	}
	text = code ? NULL : json_dumps(inputs, JSON_COMPACT | JSON_REAL_PRECISION(6));
	json_decref(inputs);
	return text;
}

static int sum_write(const struct sum_request *request, const char *output, uint64_t *ret_file_bytes,
                     struct reason *reason)
{
	const struct parts *parts = request->parts;
	const struct part *newest = &parts->items[request->newest];
	struct blend_input *inputs = calloc(parts->count, sizeof(*inputs));
	char step[NUMBER_BYTES], sources[NUMBER_BYTES], error[NUMBER_BYTES];
	struct safetensors_metadata metadata[PAIR_COUNT_MAX];
	struct blend blend = {
		.inputs = inputs, .input_count = parts->count, .newest = request->newest, .twin = request->twin,
		.open_count = request->open_files_max, .metadata = metadata, .progress = request->progress,
		.context = request->context,
	};
	char *names = inputs_text(parts);
	uint32_t used_count = 0;
	int code;

	if (!inputs || !names) {
		free(inputs);
		free(names);
		return -ENOMEM;
	}
	for (uint32_t i = 0; i < parts->count; i++) {
		inputs[i] = (struct blend_input){.path = parts->items[i].path, .shards = &parts->items[i].shards, .weight = parts->items[i].weight};
		used_count += inputs[i].weight != 0;
	}
	snprintf(step, sizeof(step), "%" PRIu64, newest->step);
	snprintf(sources, sizeof(sources), "%u", used_count);
	metadata[blend.metadata_count++] = (struct safetensors_metadata){"emad.profile", request->profile};
	metadata[blend.metadata_count++] = (struct safetensors_metadata){"emad.schedule", request->schedule};
	metadata[blend.metadata_count++] = (struct safetensors_metadata){"emad.sources", sources};
	metadata[blend.metadata_count++] = (struct safetensors_metadata){"emad.inputs", names};
	if (newest->has_step)
		metadata[blend.metadata_count++] = (struct safetensors_metadata){"emad.step", step};
	if (newest->updates)
		metadata[blend.metadata_count++] = (struct safetensors_metadata){"emad.updates", newest->updates};
	if (!isnan(request->error)) {
		number_format(request->error, error);
		metadata[blend.metadata_count++] = (struct safetensors_metadata){"emad.error", error};
	}
	code = dtype_choose(request->dtype, &blend.dtype, reason);
	if (code == 0)
		code = (request->write ? request->write : blend_write)(&blend, output, ret_file_bytes, reason);
	free(inputs);
	free(names);
	return code;
}

void emad_sum_free(struct emad_sum *sum)
{
	struct sum *whole = (struct sum *)sum;

	if (!whole)
		return;
	for (size_t i = 0; i < whole->public.part_count; i++) {
		free((char *)(uintptr_t)whole->parts[i].path);
		free((char *)(uintptr_t)whole->parts[i].profile);
	}
	free(whole->parts);
	free(whole);
}

const char *emad_sum_warning(const struct emad_sum *sum)
{
	return ((const struct sum *)sum)->warning.text;
}

static void break_warn(const struct parts *parts, struct warnings *warning)
{
	uint64_t step = UINT64_MAX;

	for (uint32_t i = 0; i < parts->count; i++)
		if (parts->items[i].break_step != 0 && parts->items[i].break_step < step)
			step = parts->items[i].break_step;
	if (step != UINT64_MAX)
		warnings_add(warning,
		           "the result may be less accurate than reported, because the post-hoc EMAs were not "
		           "restored when the run resumed at step %" PRIu64 ". In future runs, save the EMA's whole "
		           "state_dict() in your checkpoints",
		           step);
}

static int report_make(const struct sum_request *request, struct emad_sum **ret_sum)
{
	const struct parts *parts = request->parts;
	struct sum *sum = calloc(1, sizeof(*sum));

	if (!sum)
		return -ENOMEM;
	sum->parts = calloc(parts->count, sizeof(*sum->parts));
	if (!sum->parts)
		goto fail;
	sum->public.parts = sum->parts;
	sum->public.part_count = parts->count;
	sum->public.step = parts->items[request->newest].step;
	sum->public.error = isnan(request->error) ? 0 : request->error;
	sum->warning = parts->warnings;
	if (!isnan(request->error))
		break_warn(parts, &sum->warning);
	for (uint32_t i = 0; i < parts->count; i++) {
		const struct part *part = &parts->items[i];

		sum->parts[i] = (struct emad_sum_part){
			.path = strdup(part->path),
			.profile = strdup(part->profile ? part->profile : ""),
			/* The width is computed from the exponent, which leaves some rounding at the end. */
			.std = isnan(request->error) ? 0 : round(posthoc_std(part->exponent) * 1e12) / 1e12,
			.step = part->step,
			.weight = part->weight,
		};
		if (!sum->parts[i].path || !sum->parts[i].profile)
			goto fail;
	}
	*ret_sum = &sum->public;
	return 0;
fail:
	emad_sum_free(&sum->public);
	return -ENOMEM;
}

int sum_make(const struct sum_request *request, const char *output, struct emad_sum **ret_sum, struct reason *reason)
{
	struct emad_sum *sum = NULL;
	uint64_t file_bytes = 0;
	int code = 0;

	/* The report comes first, so that the part that takes long is the last that can fail. */
	if (ret_sum)
		code = report_make(request, &sum);
	if (code == 0 && output)
		code = sum_write(request, output, &file_bytes, reason);
	if (code) {
		emad_sum_free(sum);
		return code;
	}
	if (ret_sum) {
		sum->file_bytes = file_bytes;
		*ret_sum = sum;
	}
	return 0;
}

/*
 * Recognizes quantized weights, empty placeholders and spectral_norm. See merge_rules.h.
 */
#include "client/sums/merge_rules.h"

#include "client/connection/error.h"
#include "client/files/input_file.h"
#include "client/sums/mean.h"
#include "proto/util/name.h"
#include "proto/util/sentence.h"

#include <errno.h>
#include <jansson.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { KEY_BYTES = 1024 };

/* ---- dtypes --------------------------------------------------------------------------------------------------- */

/* Complex numbers are averaged as pairs of reals. All other dtypes that an EMA never has are only copied, as bytes. */
static enum dtype lanes_of(const char *name)
{
	enum dtype dtype = DTYPE_U8;

	if (name[0] == 'C')
		return strcmp(name, "C64") == 0 ? DTYPE_F32 : DTYPE_F64;
	(void)dtype_parse(name, &dtype);
	return dtype;
}

/* A float8 value may be a code that needs its scale, so it does not mix with real weights. */
static bool is_wide_float(const char *name)
{
	enum dtype dtype;

	return dtype_parse(name, &dtype) && dtype_is_float(dtype) && dtype_bytes(dtype) > 1;
}

bool merge_rules_dtypes_fit(const char *a, const char *b)
{
	return strcmp(a, b) == 0 || (is_wide_float(a) && is_wide_float(b));
}

/* ---- a checkpoint's tensors ----------------------------------------------------------------------------------- */

static const char *leaf_of(const char *name)
{
	const char *dot = strrchr(name, '.');

	return dot ? dot + 1 : name;
}

/* Returns the set of layers that have a scale, as "fc.", and of names that others imply, as "fc.weight_u" and
 * "fc.alpha". */
static json_t *siblings_collect(const struct emad_merge_tensor *tensors, size_t count)
{
	json_t *siblings = json_object();

	for (size_t i = 0; i < count && siblings; i++) {
		const char *name = tensors[i].name, *leaf = leaf_of(name);
		char key[KEY_BYTES];

		if (name_ends(name, "_orig"))
			snprintf(key, sizeof(key), "%.*s_u", (int)(strlen(name) - strlen("_orig")), name);
		else if (name_ends(name, ".lora_down.weight"))
			snprintf(key, sizeof(key), "%.*salpha", (int)(strlen(name) - strlen("lora_down.weight")), name);
		else if (strcasestr(leaf, "scale") || strstr(leaf, "absmax"))
			snprintf(key, sizeof(key), "%.*s", (int)(leaf - name), name);
		else
			continue;
		if (json_object_set_new_nocheck(siblings, key, json_true()) < 0) {
			json_decref(siblings);
			siblings = NULL;
		}
	}
	return siblings;
}

static bool has_scale(const json_t *siblings, const char *name)
{
	char layer[KEY_BYTES];

	snprintf(layer, sizeof(layer), "%.*s", (int)(leaf_of(name) - name), name);
	/* A norm's weight is often called "scale". */
	return !strcasestr(leaf_of(name), "scale") && json_object_get(siblings, layer);
}

/* Quantizers share no names, so this goes by what counters, masks and indices are not. */
static bool is_quantized(const struct emad_merge_tensor *tensor, const json_t *siblings)
{
	const enum dtype dtype = lanes_of(tensor->dtype);
	const bool is_byte = dtype_bytes(dtype) == 1, is_matrix = tensor->dimension_count > 1;

	if (dtype_is_float(dtype))
		return is_byte && has_scale(siblings, tensor->name);
	if (tensor->dtype[0] == 'F')
		return true;
	if (dtype == DTYPE_BOOL || tensor->element_count < 2 || strstr(leaf_of(tensor->name), "mask"))
		return false;
	if (name_ends(tensor->name, "weight") || (is_matrix && (is_byte || strstr(tensor->name, "weight"))))
		return true;
	return (is_matrix || is_byte) && dtype != DTYPE_I64 && has_scale(siblings, tensor->name);
}

/* kohya's scripts store a LoRA layer's scale as a tensor. */
static bool is_lora_alpha(const struct emad_merge_tensor *tensor, const json_t *siblings)
{
	return name_ends(tensor->name, ".alpha") && json_object_get(siblings, tensor->name);
}

/* PyTorch's hook stores the vector u as NAME_u beside NAME_orig, and its parametrization as "_u". */
static bool is_spectral_vector(const struct emad_merge_tensor *tensor, const json_t *siblings)
{
	const char *name = tensor->name;

	return tensor->dimension_count == 1 && name_ends(name, "_u") &&
	       (name_ends(name, "weight_u") || name_ends(name, "._u") || json_object_get(siblings, name));
}

/* A normal model may have a few empty parameters, so ZeRO-3's placeholders must outnumber the matrices. */
static bool has_placeholders(const struct emad_merge_tensor *tensors, size_t count)
{
	size_t empty_count = 0, matrix_count = 0;

	for (size_t i = 0; i < count; i++) {
		if (name_ends(tensors[i].name, "weight")) {
			empty_count += tensors[i].dimension_count == 1 && tensors[i].element_count == 0;
			matrix_count += tensors[i].dimension_count > 1;
		}
	}
	return empty_count > matrix_count;
}

static int tensors_inspect(const char *path, struct emad_merge_tensor *tensors, size_t count, struct warnings *warnings,
			   struct reason *reason)
{
	const char *vector = NULL;
	json_t *siblings;

	if (has_placeholders(tensors, count))
		return reason_set(reason, STATUS_EMANIFEST,
				  "%s has empty placeholders instead of weights, as DeepSpeed saves under ZeRO-3: "
				  "convert each checkpoint with its zero_to_fp32.py, and merge the results",
				  input_file_name(path));
	siblings = siblings_collect(tensors, count);
	if (!siblings)
		return -ENOMEM;
	for (struct emad_merge_tensor *tensor = tensors; tensor < tensors + count; tensor++) {
		if (is_quantized(tensor, siblings) || is_lora_alpha(tensor, siblings))
			tensor->rule = EMAD_MERGE_SAME;
		else
			tensor->rule = dtype_is_float(lanes_of(tensor->dtype)) ? EMAD_MERGE_MEAN : EMAD_MERGE_NEWEST;
		if (!vector && is_spectral_vector(tensor, siblings))
			vector = tensor->name;
	}
	json_decref(siblings);
	if (vector)
		warnings_add(
			warnings,
			"the model uses spectral_norm, whose vectors u and v must be recomputed after a merge: before "
			"you evaluate it, run 50 training batches through it in train() mode under torch.no_grad()");
	return 0;
}

int merge_rules_inspect(const char *path, const struct safetensors *contents, enum emad_merge_rule *ret_rules,
			struct warnings *warnings, struct reason *reason)
{
	struct emad_merge_tensor *tensors = calloc((size_t)contents->entry_count + 1, sizeof(*tensors));
	int code;

	if (!tensors)
		return -ENOMEM;
	for (uint32_t i = 0; i < contents->entry_count; i++) {
		const struct safetensors_entry *entry = &contents->entries[i];

		tensors[i] = (struct emad_merge_tensor){
			.name = entry->name,
			.dtype = safetensors_dtype_name(entry),
			.dimension_count = entry->dimension_count,
			.element_count = safetensors_element_count(entry),
		};
	}
	code = tensors_inspect(path, tensors, contents->entry_count, warnings, reason);
	for (uint32_t i = 0; i < contents->entry_count && ret_rules; i++)
		ret_rules[i] = tensors[i].rule;
	free(tensors);
	return code;
}

int emad_merge_inspect(const char *path, struct emad_merge_tensor *tensors, size_t count, char *ret_warning,
		       size_t warning_bytes)
{
	struct warnings warnings = {""};
	struct reason reason = {""};
	const int code = tensors_inspect(path, tensors, count, &warnings, &reason);

	snprintf(ret_warning, warning_bytes, "%s", warnings.text);
	return error_report(code, &reason);
}

/* ---- values that the caller reads ----------------------------------------------------------------------------- */

static int piece_read(void *context, size_t term, const void **ret_values)
{
	const struct emad_merge_piece *piece = context;

	return piece->read(piece->context, term, ret_values);
}

static const char *piece_name(void *context, size_t element)
{
	(void)element;
	return ((const struct emad_merge_piece *)context)->name;
}

static int piece_compute(struct emad_merge_piece *piece, void *result, struct reason *reason)
{
	struct mean_term *terms = calloc(piece->term_count, sizeof(*terms));
	struct mean mean = {
		.rule = piece->rule,
		.terms = terms,
		.term_count = piece->term_count,
		.newest = piece->term_count - 1,
		.element_count = piece->result_bytes / dtype_bytes(lanes_of(piece->dtype)),
		.dtype = lanes_of(piece->dtype),
		.is_lora_a = mean_is_lora_a(piece->name),
		.read = piece_read,
		.name = piece_name,
		.context = piece,
	};
	int code = -ENOMEM;

	mean.sums = reallocarray(NULL, mean.element_count + MEAN_BLOCK_ELEMENTS, sizeof(*mean.sums));
	if (terms && mean.sums) {
		for (size_t i = 0; i < piece->term_count; i++) {
			const struct emad_merge_term *term = &piece->terms[i];

			terms[i] = (struct mean_term){term->path, lanes_of(term->dtype), term->weight};
		}
		code = mean_compute(&mean, result, reason);
	}
	free(mean.sums);
	free(terms);
	return code;
}

static int piece_check(const struct emad_merge_piece *piece, struct reason *reason)
{
	const struct emad_merge_term *newest = piece->terms + piece->term_count;
	bool has_weight = false;

	for (const struct emad_merge_term *term = piece->terms; term < newest; term++)
		has_weight |= term->weight != 0;
	if (!has_weight)
		return reason_set(reason, STATUS_EARGUMENT, "all weights are 0: at least one must be greater");
	newest--;
	for (const struct emad_merge_term *term = piece->terms; term < newest; term++) {
		if (!merge_rules_dtypes_fit(term->dtype, newest->dtype))
			return reason_set(reason, STATUS_EMANIFEST,
					  "%s has '%.*s' as %s, but %s has it as %s: only checkpoints with the same "
					  "tensors can be averaged",
					  input_file_name(term->path), sentence_name_bytes(piece->name), piece->name,
					  term->dtype, input_file_name(newest->path), newest->dtype);
	}
	if (dtype_is_float(lanes_of(newest->dtype)) && dtype_is_float(lanes_of(piece->dtype)))
		return 0;
	if (piece->rule != EMAD_MERGE_MEAN && strcmp(newest->dtype, piece->dtype) == 0)
		return 0;
	return reason_set(reason, STATUS_EARGUMENT, "%s can only be copied, and keeps its dtype", newest->dtype);
}

int emad_merge_values(const struct emad_merge_piece *piece, void *result)
{
	struct emad_merge_piece own = *piece;
	struct reason reason = {""};
	int code = piece_check(piece, &reason);

	if (!code && piece->result_bytes > 0)
		code = piece_compute(&own, result, &reason);
	return error_report(code, &reason);
}

/*
 * Decides by the names of tensors, so that it works for every EMA, also an imported one. See unused_tensors.h.
 *
 * A model may lack whole modules of its checkpoint, and buffers. It never lacks a layer of a stack that it has, the
 * weight of a module in such a layer, or the bias of a module whose weight it has.
 */
#include "client/emactl/files/unused_tensors.h"

#include "proto/util/name.h"

#include <stdlib.h>
#include <string.h>

/* Returns where the first number of a name begins: the "3" of "encoder.layer.3.output.weight". NULL: it has none. */
static const char *layer_number(const char *name)
{
	for (const char *dot; (dot = strchr(name, '.')); name = dot + 1) {
		if (dot > name && name + strspn(name, "0123456789") == dot)
			return name;
	}
	return NULL;
}

/* Whether the EMA fills a tensor whose name has this beginning and then `rest`. rest: NULL for any. */
static bool is_any_filled(const struct average_tensors *tensors, const char *begin, const char *end, const char *rest)
{
	const size_t bytes = (size_t)(end - begin);

	for (uint32_t i = 0; i < tensors->count; i++) {
		const char *name = tensors->tensors[i].as->name;

		if (!tensors->tensors[i].is_copied && strncmp(name, begin, bytes) == 0 &&
		    (!rest || strcmp(name + bytes, rest) == 0))
			return true;
	}
	return false;
}

/* Whether transformers ignores a weight within a stack. source: _keys_to_ignore_on_load_unexpected of T5 and GLM */
static bool is_known_leftover(const char *name, const char *number, const json_t *config)
{
	/* The layers for multi-token prediction follow those of the model. */
	if (json_integer_value(json_object_get(config, "num_nextn_predict_layers")) > 0 &&
	    strtoll(number, NULL, 10) >= json_integer_value(json_object_get(config, "num_hidden_layers")))
		return true;
	return name_ends(name, ".EncDecAttention.relative_attention_bias.weight");
}

static bool may_be_unused(const char *name, const struct average_tensors *tensors, const struct weights_folder *folder)
{
	const char *number = layer_number(name), *dot = strrchr(name, '.');

	/* PEFT also saves frozen embeddings, if they were resized or have an adapter. */
	if (tensors->adapter.name.bytes)
		return !number && !strstr(name, "lora_") && !strstr(name, ".lora.");
	/* DETR's frozen BatchNorm has no counter. */
	if (name_ends(name, ".num_batches_tracked"))
		return true;
	if (!name_ends(name, ".weight"))
		return !is_any_filled(tensors, name, dot ? dot + 1 : name, "weight");
	/* A ControlNet has half of the tensors of a UNet, but diffusers never loads a part of a model. */
	if (folder->is_component || json_object_get(folder->config, "_diffusers_version"))
		return false;
	return !number || is_known_leftover(name, number, folder->config) ||
	       !is_any_filled(tensors, name, number, NULL);
}

/* Whether the EMA has a tensor that is used and differs from this one only in the number of its layer. */
static bool is_further_layer(const char *name, size_t prefix_bytes, const struct safetensors *average,
			     const bool *is_used)
{
	const char *number = layer_number(name + prefix_bytes);

	for (uint32_t i = 0; number && i < average->entry_count; i++) {
		const char *other = average->entries[i].name, *rest;

		if (!is_used[i] || strncmp(other, name, (size_t)(number - name)) != 0)
			continue;
		rest = strchr(other + (number - name), '.');
		if (rest && strcmp(rest, strchr(number, '.')) == 0)
			return true;
	}
	return false;
}

/* Whether the directory has all layers of the EMA. The export itself refuses other tensors that have no place. */
static bool is_same_model(const struct average_tensors *tensors, const struct safetensors *average, const char *prefix,
			  const bool *is_used)
{
	for (uint32_t i = 0; i < average->entry_count; i++) {
		const char *name = average->entries[i].name;

		if (!is_used[i] && strncmp(name, prefix, strlen(prefix)) == 0 &&
		    is_further_layer(name, strlen(prefix), average, is_used))
			return false;
	}
	return tensors->found_count > 0;
}

const struct average_tensor *unused_tensors_check(const struct average_tensors *tensors,
						  const struct weights_folder *folder,
						  const struct safetensors *average, const char *prefix,
						  const bool *is_used)
{
	/* What a rule drops from the EMA was trained all the same, so the directory's values of it are outdated. */
	const char *rules = safetensors_metadata_get(average, "emad.rules");
	const bool may_copy = !(rules && strstr(rules, "drop=")) &&
			      (tensors->adapter.name.bytes || is_same_model(tensors, average, prefix, is_used));

	for (uint32_t i = 0; i < tensors->count; i++) {
		const struct average_tensor *tensor = &tensors->tensors[i];

		if (tensor->is_copied && !(may_copy && may_be_unused(tensor->as->name, tensors, folder)))
			return tensor;
	}
	return NULL;
}

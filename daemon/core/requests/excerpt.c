/*
 * Puts an excerpt together out of pieces of the header. See excerpt.h.
 *
 * The daemon writes a comma behind what a header says of a tensor, and the metadata last. So the header's size and its "{", what
 * it says of some tensors, and its metadata make another header.
 */
#include "daemon/core/requests/excerpt.h"

#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/model.h"
#include "proto/format/safetensors.h"
#include "proto/wire/limits.h"

enum { BEGIN_BYTES = SAFETENSORS_SIZE_BYTES + 1 }; /* the header's size, and "{" */

/* Adds bytes at the end. False: there is no room for them. */
static bool excerpt_add(struct excerpt *excerpt, const void *bytes, size_t count)
{
	if (count > EXCERPT_BYTES_MAX - excerpt->count)
		return false;
	memcpy(excerpt->bytes + excerpt->count, bytes, count);
	excerpt->count += count;
	return true;
}

/* Adds what the header says of a tensor. False: the image does not have it, or there is no room. */
static bool tensor_add(struct excerpt *excerpt, const struct geometry *geometry, const struct image *image, const uint8_t *json,
                       const char *name)
{
	const int64_t tensor = manifest_find(geometry->manifest, name);
	const uint32_t index = tensor < 0 ? UINT32_MAX : image->index_of[tensor];
	uint64_t begin, end;

	if (index == UINT32_MAX)
		return false;
	begin = image->tensors[index].member;
	end = index + 1 < image->tensor_count ? image->tensors[index + 1].member : image->header_fixed_bytes + 1;
	return excerpt_add(excerpt, json + begin, end - begin);
}

struct excerpt excerpt_make(const struct call *call, const struct version *version)
{
	const char *names = (const char *)call->body, *end = names + call->body_bytes;
	const struct geometry *geometry = model_slot_geometry(version->model, version->slot);
	const struct image *image = geometry->images[version->profile];
	const uint8_t *region = (const uint8_t *)version->model->versions.slots[version->slot] +
				geometry->region_offsets[version->profile];
	const uint64_t metadata = SAFETENSORS_SIZE_BYTES + image->header_fixed_bytes + 1;
	struct excerpt excerpt = { 0 };
	bool is_whole;

	/* An excerpt is longer than the names in it, so these must fit, too. */
	if (call->body_bytes == 0 || call->body_bytes > EXCERPT_BYTES_MAX || end[-1] != '\0')
		return excerpt;
	excerpt.bytes = malloc(EXCERPT_BYTES_MAX);
	if (!excerpt.bytes)
		return excerpt;
	is_whole = excerpt_add(&excerpt, region, BEGIN_BYTES);
	for (const char *name = names; is_whole && name < end && *name; name += strlen(name) + 1)
		is_whole = tensor_add(&excerpt, geometry, image, region + SAFETENSORS_SIZE_BYTES, name);
	if (is_whole && excerpt_add(&excerpt, region + metadata, image_header_end(region, image->data_offset) - metadata))
		return excerpt;
	free(excerpt.bytes);
	return (struct excerpt){ 0 };
}

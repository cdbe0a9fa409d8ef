/*
 * Lays out images: the order and offsets of the tensors, and the safetensors header in front of them. See image.h.
 *
 * Before a header is written into a region, its bytes are counted. If it does not fit, the region stays as it was.
 */
#include "proto/format/image.h"

#include "proto/format/safetensors.h"
#include "proto/format/safetensors_write.h"
#include "proto/util/name.h"
#include "proto/util/sentence.h"
#include "proto/wire/layout.h"

#include <assert.h>
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum {
	HEADER_SIZE_BYTES = SAFETENSORS_SIZE_BYTES,
	HEADER_BYTES_MAX = SAFETENSORS_HEADER_BYTES_MAX,
};

/* Writes the part of the header that never changes: "{" and what it says of all tensors. Notes where that begins for each. */
static void write_tensors(struct safetensors_writer *writer, struct image *image, const struct manifest *manifest)
{
	for (uint32_t i = 0; i < image->tensor_count; i++) {
		struct image_tensor *entry = &image->tensors[i];
		const struct tensor *tensor = &manifest->tensors[entry->tensor];

		entry->member = (uint32_t)writer->used + 1; /* behind the "{" or comma that comes first */
		safetensors_write_tensor(writer, tensor->name, dtype_name(entry->dtype), tensor->extents, tensor->dimension_count,
		                         entry->offset, entry->offset + entry->bytes);
	}
}

/* Writes the rest of the header. */
static void write_metadata(struct safetensors_writer *writer, const struct image_metadata *metadata,
                           size_t metadata_count)
{
	safetensors_write_metadata_begin(writer);
	for (size_t i = 0; i < metadata_count; i++)
		safetensors_write_metadata_pair(writer, i == 0, metadata[i].key, metadata[i].value,
		                                metadata[i].value_bytes);
	safetensors_write_metadata_end(writer);
}

/* Makes a number by which the tensors get the order of image.h. Its lowest 32 bits are the index in the manifest. */
static uint64_t order_key(enum dtype shadow, enum dtype pushed, enum schedule_entry entry, uint32_t index)
{
	uint64_t key = 8 - dtype_bytes(shadow);

	_Static_assert(DTYPE_COUNT <= 256 && ENTRY_FIRST < 256, "an item of the key is a byte");
	_Static_assert(ENTRY_AVERAGE < ENTRY_COPY && ENTRY_COPY < ENTRY_FREEZE, "averaged, copied, frozen");
	key = key << 8 | shadow;
	key = key << 8 | pushed;
	key = key << 8 | entry;
	return key << 32 | index;
}

static int key_compare(const void *left, const void *right)
{
	uint64_t a = *(const uint64_t *)left, b = *(const uint64_t *)right;

	return (a > b) - (a < b);
}

/* Fills in the image's tensors in their order, but not their offsets. keys: room for a number for each tensor. */
static void tensors_order(struct image *image, const struct manifest *manifest, const struct profile *profile,
                          uint64_t *keys)
{
	uint32_t count = 0;

	for (uint32_t i = 0; i < manifest->tensor_count; i++) {
		const struct tensor *tensor = &manifest->tensors[i];
		struct profile_choice choice = profile_choose(profile, tensor);

		image->index_of[i] = UINT32_MAX;
		if (choice.entry != ENTRY_DROP)
			keys[count++] = order_key(choice.dtype, tensor->dtype, choice.entry, i);
	}
	qsort(keys, count, sizeof(*keys), key_compare);
	for (uint32_t i = 0; i < count; i++) {
		uint32_t index = (uint32_t)keys[i];
		struct profile_choice choice = profile_choose(profile, &manifest->tensors[index]);

		image->tensors[i].tensor = index;
		image->tensors[i].entry = choice.entry;
		image->tensors[i].dtype = choice.dtype;
		image->tensors[i].rule = choice.rule;
		image->index_of[index] = i;
	}
	image->tensor_count = count;
}

/* Gives the tensors their offsets, one behind the other. Because the widest come first, each is aligned. */
static int tensors_place(struct image *image, const struct manifest *manifest, struct reason *reason)
{
	uint64_t offset = 0;

	for (uint32_t i = 0; i < image->tensor_count; i++) {
		struct image_tensor *entry = &image->tensors[i];
		const struct tensor *tensor = &manifest->tensors[entry->tensor];

		entry->offset = offset;
		if (__builtin_mul_overflow(tensor->element_count, dtype_bytes(entry->dtype), &entry->bytes) ||
		    __builtin_add_overflow(offset, entry->bytes, &offset) || offset > INT64_MAX / 2)
			return reason_set(reason, STATUS_ELIMIT,
			                  "the EMA is too large: tensor '%.*s' takes it over the limit of "
			                  "%" PRId64 " bytes; check the tensors' shapes",
			                  sentence_name_bytes(tensor->name), tensor->name, INT64_MAX / 2);
		image->runs.bytes[entry->dtype] += entry->bytes;
	}
	image->data_bytes = offset;
	return 0;
}

static int header_prepare(struct image *image, const struct manifest *manifest, size_t metadata_capacity,
                          struct reason *reason)
{
	struct safetensors_writer writer = {0}, whole;
	uint64_t bytes;

	write_tensors(&writer, image, manifest);
	whole = writer;
	write_metadata(&whole, NULL, 0);
	bytes = HEADER_SIZE_BYTES + whole.used;
	if (metadata_capacity > HEADER_BYTES_MAX || bytes + metadata_capacity > HEADER_BYTES_MAX - IMAGE_PAGE_BYTES)
		return reason_set(reason, STATUS_ELIMIT,
		                  "the safetensors header for %u tensors is too large (at most %d bytes): use fewer "
		                  "tensors or shorter names",
		                  image->tensor_count, HEADER_BYTES_MAX - IMAGE_PAGE_BYTES);
	image->header = malloc(writer.used);
	if (!image->header)
		return -ENOMEM;
	image->header_fixed_bytes = writer.used;
	writer = (struct safetensors_writer){.text = image->header};
	write_tensors(&writer, image, manifest);
	assert(writer.used == image->header_fixed_bytes);
	bytes += metadata_capacity;
	image->data_offset = (bytes + IMAGE_PAGE_BYTES - 1) / IMAGE_PAGE_BYTES * IMAGE_PAGE_BYTES;
	image->image_bytes = image->data_offset + image->data_bytes;
	return 0;
}

int image_create(const struct manifest *manifest, const struct profile *profile, size_t metadata_capacity,
                 struct image **ret_image, struct reason *reason)
{
	struct image *image = calloc(1, sizeof(*image));
	uint64_t *keys = calloc(manifest->tensor_count, sizeof(*keys));
	int code = -ENOMEM;

	if (!image || !keys)
		goto fail;
	image->tensors = calloc(manifest->tensor_count, sizeof(*image->tensors));
	image->index_of = calloc(manifest->tensor_count, sizeof(*image->index_of));
	if (!image->tensors || !image->index_of)
		goto fail;
	tensors_order(image, manifest, profile, keys);
	if (image->tensor_count == 0) {
		code = reason_set(reason, STATUS_EPROFILE,
		                  "the EMA would be empty: profile '%s' holds none of the %u tensors, because its "
		                  "%s%s %s. Change the EMA's settings to keep at least one",
		                  profile->name,
		                  manifest->tensor_count, profile->rule_count > 0 ? "rules and its schedule " : "schedule ",
		                  profile->schedule.kind->name,
		                  profile->rule_count > 0 ? "drop them all" : "keeps parameters only");
		goto fail;
	}
	code = tensors_place(image, manifest, reason);
	if (code == 0)
		code = header_prepare(image, manifest, metadata_capacity, reason);
	if (code)
		goto fail;
	free(keys);
	*ret_image = image;
	return 0;
fail:
	free(keys);
	image_destroy(image);
	return code;
}

void image_destroy(struct image *image)
{
	if (!image)
		return;
	free(image->tensors);
	free(image->index_of);
	free(image->header);
	free(image);
}

/* Refuses metadata that readers of the file would refuse. */
static int metadata_check(const struct image_metadata *metadata, size_t metadata_count, struct reason *reason)
{
	for (size_t i = 0; i < metadata_count; i++) {
		const struct image_metadata *pair = &metadata[i];

		if (!utf8_check(pair->key, strlen(pair->key)) || !utf8_check(pair->value, pair->value_bytes) ||
		    (pair->value_bytes > 0 && memchr(pair->value, '\0', pair->value_bytes)))
			return reason_set(reason, STATUS_EARGUMENT,
			                  "entry %zu of the EMA's metadata must be UTF-8 without NUL characters", i);
	}
	return 0;
}

int image_header_write(const struct image *image, uint8_t *region, const struct image_metadata *metadata,
                       size_t metadata_count, struct reason *reason)
{
	size_t room = image->data_offset - HEADER_SIZE_BYTES - image->header_fixed_bytes;
	uint64_t json_bytes = image->data_offset - HEADER_SIZE_BYTES;
	struct safetensors_writer writer = {.used = image->header_fixed_bytes};
	int code = metadata_check(metadata, metadata_count, reason);

	if (code)
		return code;
	write_metadata(&writer, metadata, metadata_count);
	if (writer.used > json_bytes)
		return reason_set(reason, STATUS_ELIMIT,
		                  "the metadata is too large: %zu bytes as JSON, and the limit is %zu: pass less "
		                  "metadata",
		                  writer.used - image->header_fixed_bytes, room);
	safetensors_write_size(region, json_bytes);
	memcpy(region + HEADER_SIZE_BYTES, image->header, image->header_fixed_bytes);
	writer = (struct safetensors_writer){(char *)region + HEADER_SIZE_BYTES, image->header_fixed_bytes};
	write_metadata(&writer, metadata, metadata_count);
	memset(writer.text + writer.used, ' ', json_bytes - writer.used);
	return 0;
}

uint64_t image_branch(const uint8_t *header, size_t header_bytes)
{
	/* Inside another string the quotes would be escaped, and a tensor of this name would be followed by a brace. */
	static const char key[] = "\"" IMAGE_BRANCH_KEY "\":\"";
	const uint8_t *at = memmem(header, header_bytes, key, sizeof key - 1);
	char digits[17] = "";

	if (at && (size_t)(header + header_bytes - at) >= sizeof key - 1 + sizeof digits)
		memcpy(digits, at + sizeof key - 1, sizeof digits - 1);
	return strtoull(digits, NULL, 16);
}

uint64_t image_snapshot_interval(const char *header)
{
	static const char key[] = "\"emad.schedule\":\"", parameter[] = "snapshot=";
	const char *schedule = strstr(header, key), *at;

	if (!schedule)
		return 0;
	schedule += strlen(key);
	at = memmem(schedule, strcspn(schedule, "\""), parameter, strlen(parameter));
	return at ? strtoull(at + strlen(parameter), NULL, 10) : 0;
}

uint64_t image_header_end(const uint8_t *region, uint64_t data_offset)
{
	const uint8_t *brace = memrchr(region, '}', data_offset);

	return brace ? (uint64_t)(brace - region) + 1 : 0;
}

#define CHECKSUM_BEGIN ",\"emad.checksum\":\""
#define CHECKSUM_END "\"}}"

enum { CHECKSUM_MEMBER_BYTES = sizeof(CHECKSUM_BEGIN "0123456789abcdef" CHECKSUM_END) - 1 };

uint64_t image_data_offset(const uint8_t *image)
{
	uint64_t json_bytes = 0;

	for (size_t i = HEADER_SIZE_BYTES; i-- > 0;)
		json_bytes = json_bytes << 8 | image[i];
	return HEADER_SIZE_BYTES + json_bytes;
}

void image_header_pad(uint8_t *image, uint64_t padding_bytes, uint64_t file_bytes)
{
	const uint64_t bytes = file_bytes >= HEADER_SIZE_BYTES ? image_data_offset(image + padding_bytes) : 0;

	if (padding_bytes == 0)
		return;
	/* The slot may still begin with the header of an earlier version, which must not pass for this one's. */
	safetensors_write_size(image, 0);
	if (bytes < HEADER_SIZE_BYTES || bytes > file_bytes)
		return;
	memmove(image, image + padding_bytes, bytes);
	memset(image + bytes, ' ', padding_bytes);
	safetensors_write_size(image, bytes + padding_bytes - HEADER_SIZE_BYTES);
}

bool image_takes_checksum(const uint8_t *image, uint64_t image_bytes)
{
	const uint64_t data_offset = image_bytes >= IMAGE_PAGE_BYTES ? image_data_offset(image) : 0;

	return data_offset > 0 && data_offset <= image_bytes && data_offset % IMAGE_PAGE_BYTES == 0 &&
	       image_header_end(image, data_offset) > HEADER_SIZE_BYTES + strlen("}}");
}

void image_checksum_replace(uint8_t *header, uint64_t covered_bytes, uint64_t checksum)
{
	char member[CHECKSUM_MEMBER_BYTES + 1];

	snprintf(member, sizeof(member), CHECKSUM_BEGIN "%016" PRIx64 CHECKSUM_END, checksum);
	memcpy(header + covered_bytes, member, CHECKSUM_MEMBER_BYTES);
}

uint8_t *image_header_with_checksum(const uint8_t *image, uint64_t image_bytes, uint64_t *ret_bytes)
{
	const uint64_t data_offset = image_data_offset(image), kept = image_header_end(image, data_offset) - strlen("}}");
	const uint64_t bytes = data_offset + (kept + CHECKSUM_MEMBER_BYTES > data_offset ? IMAGE_PAGE_BYTES : 0);
	uint8_t *header = aligned_alloc(IMAGE_PAGE_BYTES, bytes);
	struct layout_sum *sum = header ? layout_sum_begin() : NULL;

	if (!sum) {
		free(header);
		return NULL;
	}
	memcpy(header, image, kept);
	memset(header + kept, ' ', bytes - kept);
	safetensors_write_size(header, bytes - HEADER_SIZE_BYTES);
	layout_sum_add(sum, header, kept);
	layout_sum_add(sum, image + data_offset, image_bytes - data_offset);
	image_checksum_replace(header, kept, layout_sum_end(sum));
	*ret_bytes = bytes;
	return header;
}

uint64_t image_checksum_find(const uint8_t *header, uint64_t data_offset, uint64_t *ret_checksum)
{
	const uint64_t end = image_header_end(header, data_offset);
	const char *member = (const char *)header + (end > CHECKSUM_MEMBER_BYTES ? end - CHECKSUM_MEMBER_BYTES : 0);

	/* Another program may have copied the metadata into a file of its own, whose header is laid out differently. */
	if (end <= CHECKSUM_MEMBER_BYTES || data_offset % IMAGE_PAGE_BYTES != 0 ||
	    memcmp(member, CHECKSUM_BEGIN, strlen(CHECKSUM_BEGIN)) != 0)
		return 0;
	*ret_checksum = strtoull(member + strlen(CHECKSUM_BEGIN), NULL, 16);
	return end - CHECKSUM_MEMBER_BYTES;
}

bool image_header_rename(uint8_t *header, uint64_t data_offset, const char *model)
{
	/* As in image_branch, nothing else can look like this. A model's name needs no escapes. */
	static const char key[] = "\"emad.model\":\"";
	uint8_t *const end = header + image_header_end(header, data_offset), *const limit = header + data_offset;
	uint8_t *name = memmem(header, (size_t)(end - header), key, strlen(key));
	const uint8_t *rest = name ? memchr(name + strlen(key), '"', (size_t)(end - name) - strlen(key)) : NULL;
	const size_t bytes = strlen(model), rest_bytes = rest ? (size_t)(end - rest) : 0;

	if (!rest)
		return true;
	name += strlen(key);
	if (bytes + rest_bytes > (size_t)(limit - name))
		return false;
	memmove(name + bytes, rest, rest_bytes);
	memcpy(name, model, bytes);
	memset(name + bytes + rest_bytes, ' ', (size_t)(limit - name) - bytes - rest_bytes);
	return true;
}

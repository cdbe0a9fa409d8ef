/*
 * Sorts and checks the contents of a safetensors header, and finds them by name. See safetensors_sort.h.
 *
 * When the entries are sorted by their offsets, each must begin where the one before ends. When they are sorted by name, duplicates
 * lie side by side. So a hostile header takes no longer than an honest one of its size.
 */
#include "proto/format/safetensors_sort.h"

#include "proto/util/sentence.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

/* Compares tensors by name, and those of one name by their order in the header. */
static int index_compare(const void *left, const void *right, void *context)
{
	const struct safetensors *safetensors = context;
	const uint32_t *a = left, *b = right;
	int order = strcmp(safetensors->entries[*a].name, safetensors->entries[*b].name);

	return order != 0 ? order : (*a > *b) - (*a < *b);
}

static void index_sort(struct safetensors *safetensors)
{
	for (uint32_t i = 0; i < safetensors->entry_count; i++)
		safetensors->by_name[i] = i;
	if (safetensors->entry_count > 1)
		qsort_r(safetensors->by_name, safetensors->entry_count, sizeof(*safetensors->by_name), index_compare, safetensors);
}

void safetensors_keep(struct safetensors *safetensors, const bool *chosen)
{
	uint32_t count = 0;

	for (uint32_t i = 0; i < safetensors->entry_count; i++) {
		if (chosen[i])
			safetensors->entries[count++] = safetensors->entries[i];
		else
			free(safetensors->entries[i].name);
	}
	safetensors->entry_count = count;
	index_sort(safetensors);
}

int safetensors_sort_names(struct safetensors *safetensors)
{
	const uint32_t count = safetensors->entry_count;
	uint32_t replaced_count = 0;
	bool *is_last;

	if (count == 0)
		return 0;
	free(safetensors->by_name);
	safetensors->by_name = calloc(count, sizeof(*safetensors->by_name));
	is_last = calloc(count, sizeof(*is_last));
	if (!safetensors->by_name || !is_last) {
		free(is_last);
		return -ENOMEM;
	}
	index_sort(safetensors);
	for (uint32_t i = 0; i < count; i++) {
		const uint32_t *index = &safetensors->by_name[i];

		is_last[*index] = i + 1 == count || strcmp(safetensors->entries[index[0]].name, safetensors->entries[index[1]].name) != 0;
		replaced_count += !is_last[*index];
	}
	if (replaced_count > 0)
		safetensors_keep(safetensors, is_last);
	free(is_last);
	return 0;
}

static int metadata_compare(const void *left, const void *right)
{
	const struct safetensors_metadata *a = left, *b = right;

	return strcmp(a->key, b->key);
}

static int metadata_index_compare(const void *left, const void *right, void *context)
{
	const struct safetensors_metadata *metadata = context;
	const uint32_t *a = left, *b = right;
	int order = metadata_compare(&metadata[*a], &metadata[*b]);

	return order != 0 ? order : (*a > *b) - (*a < *b);
}

/* Sorts the metadata by key. Of several values of one key it keeps the last. */
static int metadata_sort(struct safetensors *safetensors)
{
	const uint32_t count = safetensors->metadata_count;
	struct safetensors_metadata *metadata = safetensors->metadata, *sorted;
	uint32_t *order;

	if (count < 2)
		return 0;
	order = calloc(count, sizeof(*order));
	sorted = calloc(count, sizeof(*sorted));
	if (!order || !sorted) {
		free(order);
		free(sorted);
		return -ENOMEM;
	}
	for (uint32_t i = 0; i < count; i++)
		order[i] = i;
	qsort_r(order, count, sizeof(*order), metadata_index_compare, metadata);
	safetensors->metadata_count = 0;
	for (uint32_t i = 0; i < count; i++) {
		struct safetensors_metadata *pair = &metadata[order[i]];

		if (i + 1 == count || metadata_compare(pair, &metadata[order[i + 1]]) != 0) {
			sorted[safetensors->metadata_count++] = *pair;
		} else {
			free((char *)pair->key);
			free((char *)pair->value);
		}
	}
	free(order);
	free(metadata);
	safetensors->metadata = sorted;
	return 0;
}

static int entry_place_compare(const void *left, const void *right)
{
	const struct safetensors_entry *a = left, *b = right;

	if (a->offset != b->offset)
		return a->offset < b->offset ? -1 : 1;
	/* An empty tensor comes before the one that begins at the same byte. */
	return (a->bytes > b->bytes) - (a->bytes < b->bytes);
}

/* Sorts the entries by offset, checks that they lie one behind the other, and makes offsets count from the start of the file. */
static int entries_place(struct safetensors *safetensors, bool is_excerpt, struct reason *reason)
{
	uint64_t data_bytes = safetensors->file_bytes - safetensors->data_offset, at = 0;
	bool is_sorted = true;

	for (uint32_t i = 1; i < safetensors->entry_count && is_sorted; i++)
		is_sorted = entry_place_compare(&safetensors->entries[i - 1], &safetensors->entries[i]) <= 0;
	if (!is_sorted) {
		qsort(safetensors->entries, safetensors->entry_count, sizeof(*safetensors->entries),
		      entry_place_compare);
		index_sort(safetensors);
	}
	for (uint32_t i = 0; i < safetensors->entry_count; i++) {
		struct safetensors_entry *entry = &safetensors->entries[i];

		if (is_excerpt && entry->offset > at)
			at = entry->offset;
		if (entry->offset != at)
			return reason_set(reason, STATUS_ECORRUPT,
			                  "the file is damaged (tensor '%.*s' begins at byte %" PRIu64 " of the "
			                  "data, where %" PRIu64 " is expected: %s): download or save it again",
			                  sentence_name_bytes(entry->name), entry->name, entry->offset, at,
			                  entry->offset > at ? "there is a hole between tensors" : "tensors overlap");
		if (at > data_bytes || entry->bytes > data_bytes - at)
			return reason_set(reason, STATUS_ECORRUPT,
			                  "the file is damaged (tensor '%.*s' ends at byte %" PRIu64 " of the data, "
			                  "but the data has %" PRIu64 " bytes): download or save it again",
			                  sentence_name_bytes(entry->name), entry->name, at + entry->bytes, data_bytes);
		at += entry->bytes;
		entry->offset += safetensors->data_offset;
	}
	if (safetensors->file_bytes == SAFETENSORS_BYTES_UNKNOWN)
		safetensors->file_bytes = safetensors->data_offset + at;
	else if (at != data_bytes && !is_excerpt)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is damaged (it has extra bytes: the tensors end at byte %" PRIu64 " of "
		                  "the data, but the data has %" PRIu64 " bytes): download or save it again",
		                  at,
		                  data_bytes);
	return 0;
}

int safetensors_sort(struct safetensors *safetensors, bool is_excerpt, struct reason *reason)
{
	int code = safetensors_sort_names(safetensors);

	if (code == 0)
		code = metadata_sort(safetensors);
	return code ? code : entries_place(safetensors, is_excerpt, reason);
}

const struct safetensors_entry *safetensors_find(const struct safetensors *safetensors, const char *name)
{
	uint32_t low = 0, high = safetensors->entry_count;

	while (low < high) {
		uint32_t middle = low + (high - low) / 2;
		const struct safetensors_entry *entry = &safetensors->entries[safetensors->by_name[middle]];
		int order = strcmp(name, entry->name);

		if (order == 0)
			return entry;
		if (order < 0)
			high = middle;
		else
			low = middle + 1;
	}
	return NULL;
}

const char *safetensors_metadata_get(const struct safetensors *safetensors, const char *key)
{
	struct safetensors_metadata wanted = {.key = (char *)(uintptr_t)key};
	const struct safetensors_metadata *found;

	if (safetensors->metadata_count == 0)
		return NULL;
	found = bsearch(&wanted, safetensors->metadata, safetensors->metadata_count, sizeof(wanted), metadata_compare);
	return found ? found->value : NULL;
}

uint64_t safetensors_metadata_number(const struct safetensors *safetensors, const char *key)
{
	const char *text = safetensors_metadata_get(safetensors, key);

	return text ? strtoull(text, NULL, 10) : 0;
}

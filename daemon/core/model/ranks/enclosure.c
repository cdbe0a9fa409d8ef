/*
 * Keeps the enclosures of snapshots. See enclosure.h.
 */
#include "daemon/core/model/ranks/enclosure.h"

#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/model.h"

void enclosure_clear(struct enclosure *enclosure)
{
	free(enclosure->metadata);
	*enclosure = (struct enclosure){ 0 };
}

void enclosure_take(struct enclosure *enclosure, struct enclosure *other)
{
	enclosure_clear(enclosure);
	*enclosure = *other;
	*other = (struct enclosure){ 0 };
}

char *enclosure_take_metadata(struct enclosure *enclosure)
{
	char *metadata = enclosure->metadata;

	enclosure->metadata = NULL;
	return metadata;
}

void enclosure_write(struct model *model, uint32_t rank, uint32_t stage, const struct enclosure *enclosure)
{
	struct stage_record *record = &model->segments.records[rank].stages[stage];
	size_t bytes = enclosure->metadata ? strlen(enclosure->metadata) : 0;

	record->seeds = enclosure->seeds | (uint32_t)enclosure->refinement.bytes << 8 | (uint32_t)enclosure->refinement.offset << 16;
	record->updates = enclosure->updates;
	if (!enclosure->seeds)
		memcpy(&record->updates, &enclosure->weight, sizeof record->updates);
	memcpy(record->profile, enclosure->profile, sizeof record->profile);
	record->calls = enclosure->calls;
	record->metadata_bytes = (uint32_t)bytes;
	record->metadata_checksum = layout_checksum(enclosure->metadata, bytes);
	/* Nobody reads the metadata of other ranks. */
	if (rank == 0 && bytes > 0)
		memcpy(model->segments.head_memory.base + layout_metadata_offset(model->world, stage), enclosure->metadata, bytes);
}

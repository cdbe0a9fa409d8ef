/*
 * Writing and reading notes. See version_notes.h.
 */
#include "daemon/core/model/update/version_notes.h"

#include "daemon/core/model/model.h"

#include <errno.h>
#include <inttypes.h>
#include <string.h>

static struct slot_notes *notes_at(const struct slot_header *slot, uint64_t offset)
{
	return (void *)((uint8_t *)(uintptr_t)slot + offset);
}

/* The checksum of everything behind it, up to the last norm. */
static uint64_t checksum_of(const struct slot_notes *notes, uint32_t tensor_count)
{
	const size_t begin = offsetof(struct slot_notes, metadata_bytes);

	return layout_checksum((const uint8_t *)notes + begin, sizeof *notes - begin + tensor_count * sizeof(double));
}

void version_notes_write(const struct slot_header *slot, const char *metadata, const struct tensor_result *results,
                         uint32_t tensor_count)
{
	struct slot_notes *notes = notes_at(slot, slot->notes_offset);
	double *squares = (void *)(notes + 1);

	notes->metadata_bytes = metadata ? strlen(metadata) : 0;
	if (metadata)
		memcpy(notes->metadata, metadata, notes->metadata_bytes);
	for (uint32_t t = 0; t < tensor_count; t++)
		squares[t] = results ? results[t].value_squares : SQUARES_UNKNOWN;
	notes->checksum = checksum_of(notes, tensor_count);
}

const double *version_notes_squares(const struct slot_header *slot, uint32_t tensor_count)
{
	const struct slot_notes *notes = notes_at(slot, slot->notes_offset);

	return notes->checksum == checksum_of(notes, tensor_count) ? (const void *)(notes + 1) : NULL;
}

int version_notes_read(struct model *model, struct reason *reason)
{
	const struct slot_header *slot = versions_newest(&model->versions);
	const struct geometry *geometry = model_newest_geometry(model);
	const struct slot_notes *notes = notes_at(slot, geometry->notes_offset);
	const double *squares = (const void *)(notes + 1);
	char *metadata = NULL;

	facts_take_metadata(&model->facts, NULL);
	if (notes->checksum != checksum_of(notes, geometry->manifest->tensor_count) ||
	    notes->metadata_bytes > METADATA_BYTES_MAX)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the metadata of EMA version %" PRIu64 " is damaged in shared memory, so that "
		                  "version cannot be used; read the EMA again after its next update",
		                  slot->version);
	if (notes->metadata_bytes > 0) {
		metadata = strndup(notes->metadata, notes->metadata_bytes);
		if (!metadata)
			return -ENOMEM;
	}
	facts_take_metadata(&model->facts, metadata);
	if (manifest_compare(geometry->manifest, model->manifest, NULL) != 0)
		return 0;
	update_take_norms(&model->update, squares, model->manifest->tensor_count);
	return 0;
}

/*
 * Which bytes of a slot go to disk. See on_disk.h.
 */
#include "daemon/core/store/on_disk.h"

#include <string.h>

#include "daemon/core/model/model.h"

void on_disk_items(const struct model *model, uint32_t slot, struct file_order *order)
{
	const struct geometry *geometry = model_slot_geometry(model, slot);

	order->count = geometry->profile_count;
	for (uint32_t p = 0; p < geometry->profile_count; p++) {
		struct file_item *item = &order->items[p];

		memset(item, 0, sizeof *item);
		strcpy(item->profile, geometry->profiles[p].name);
		item->bytes = model_slot_memory(model, slot)->base + geometry->region_offsets[p];
		item->byte_count = geometry->images[p]->image_bytes;
	}
}

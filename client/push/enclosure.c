/*
 * Keeping what a push will carry. See enclosure.h.
 */
#include "client/push/enclosure.h"

#include <errno.h>
#include <stdlib.h>
#include <string.h>

int enclosure_create(const struct emad_enclosure *from, struct enclosure **ret_enclosure)
{
	struct enclosure *enclosure = calloc(1, sizeof(*enclosure));

	if (!enclosure)
		return -ENOMEM;
	if (from->metadata)
		enclosure->metadata = strdup(from->metadata);
	if (from->seeds)
		enclosure->seeds = strdup(from->seeds);
	if ((from->metadata && !enclosure->metadata) || (from->seeds && !enclosure->seeds)) {
		enclosure_destroy(enclosure);
		return -ENOMEM;
	}
	enclosure->updates = from->updates;
	enclosure->has_loss = from->loss != NULL;
	if (from->loss)
		enclosure->loss = *from->loss;
	*ret_enclosure = enclosure;
	return 0;
}

void enclosure_destroy(struct enclosure *enclosure)
{
	if (!enclosure)
		return;
	free(enclosure->metadata);
	free(enclosure->seeds);
	free(enclosure);
}

void enclosure_fill(const struct enclosure *enclosure, struct request *request)
{
	if (!enclosure)
		return;
	if (enclosure->metadata)
		request_set(request, metadata, text_of(enclosure->metadata));
	if (enclosure->has_loss)
		request_set(request, loss, enclosure->loss);
	if (enclosure->weight > 0)
		request_set(request, weight, enclosure->weight);
	if (enclosure->seeds) {
		request_set(request, profile, text_of(enclosure->seeds));
		request_set(request, updates, enclosure->updates);
	}
	if (enclosure->refine_bytes) {
		request_set(request, refine_bytes, enclosure->refine_bytes);
		request_set(request, refine_offset, enclosure->refine_offset);
	}
}

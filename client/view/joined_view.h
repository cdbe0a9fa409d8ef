/*
 * Supplies the data of a view whose client has several daemons or reads state directories (connection/nodes.h). It
 * joins the shards of one version, and reads their bytes on demand.
 */
#pragma once

#include "client/view/remote_view.h"

struct joined_view;

/*
 * Opens the version that a `view` request asks for. *ret_contents describes the joined file, and the caller destroys
 * it. Returns 0, or the error from finding or joining the shards.
 */
int joined_view_open(struct emad_client *client, const struct request *request, int timeout_ms,
		     struct joined_view **ret_joined, struct safetensors **ret_contents, struct reason *reason);
void joined_view_close(struct joined_view *joined);

/* Returns the version's step, decay and other metadata. The result does not point to an image. */
const struct emad_view_info *joined_view_facts(const struct joined_view *joined);

/* Returns what identifies the version in a score, as the first daemon knows it. See emad_view_score. */
struct emad_score joined_view_identity(const struct joined_view *joined);

/* Returns the warnings from opening the view, one per line, or "". */
const char *joined_view_warning(const struct joined_view *joined);

/*
 * Reads tensor data. `offset` counts from the start of the joined file, and must lie past its header. Returns 0, or the
 * error of a shard's file or daemon.
 */
int joined_view_read(struct joined_view *joined, uint64_t offset, void *bytes, size_t byte_count,
		     struct reason *reason);

/* Calls joined_files_verify if the shards are files. Returns 0 for daemons, which verify their own versions. */
int joined_view_verify(struct joined_view *joined, struct reason *reason);

/*
 * Copies the `chosen` tensors, or all if that is NULL, into a read-only image in memory. If it copies any, it then
 * releases the leases and files, so nothing more can be read from `joined`. Returns 0 or an error.
 */
int joined_view_copy(struct joined_view *joined, const struct safetensors *contents, const bool *chosen,
		     struct remote_image *ret_image, struct reason *reason);

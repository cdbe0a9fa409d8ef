/*
 * The source of a view whose client has several daemons, or state directories (connection/nodes.h): the joined shards
 * of one version. Its bytes are read when they are asked for.
 */
#pragma once

#include "client/view/remote_view.h"

struct joined_view;

/* request: for `view`. *ret_contents describes the joined file, and belongs to the caller. */
int joined_view_open(struct emad_client *client, const struct request *request, int timeout_ms,
		     struct joined_view **ret_joined, struct safetensors **ret_contents, struct reason *reason);
void joined_view_close(struct joined_view *joined);

/* Has no image. */
const struct emad_view_info *joined_view_facts(const struct joined_view *joined);

/* As emad_view_score: the first daemon's name for the version. */
struct emad_score joined_view_identity(const struct joined_view *joined);

/* As emad_view_warning. */
const char *joined_view_warning(const struct joined_view *joined);

/* offset counts from the start of the joined file, and is past its header. */
int joined_view_read(struct joined_view *joined, uint64_t offset, void *bytes, size_t byte_count,
		     struct reason *reason);

/* As joined_files_verify. Daemons have verified their versions themselves. */
int joined_view_verify(struct joined_view *joined, struct reason *reason);

/*
 * Makes an image of some tensors (chosen NULL: all) in memory. Unless there are none, the daemons then get their memory
 * back, and nothing more can be read.
 */
int joined_view_copy(struct joined_view *joined, const struct safetensors *contents, const bool *chosen,
		     struct remote_image *ret_image, struct reason *reason);

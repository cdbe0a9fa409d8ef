/*
 * Remote views: a reader copies versions from a daemon that it shares no memory with.
 *
 * The reader leases a version only for as long as it copies. It copies the whole image as it is, or learns where the wanted tensors
 * lie and copies these. If the wanted dtype is shorter, the daemon converts the tensors before they travel. The reader then makes an
 * image of them, the same that it would make of shared memory.
 */
#pragma once

#include "client/view/view.h"

/* A version that was copied. */
struct remote_image {
	struct emad_view_info facts; /* tensor_count is missing */
	uint64_t average_id; /* for scores: the version's branch, else the run's origin; 0: the daemon has said neither
			      */
	uint8_t *map;                /* owned; the image, read-only */
	int fd;                      /* owned; the image's memory */
};

/* Gives an image its memory, which is writable. image->fd is -1 before. Call remote_image_finish after a failure, too. */
int remote_image_map(struct remote_image *image, uint64_t bytes, struct reason *reason);
void remote_image_finish(struct remote_image *image);

/*
 * Copies what options and choice (NULL: everything) name of a version. question: a request for `view`, and the names of the tensors
 * as its body (view_names). STATUS_EREVOKED: the daemon has taken the version back while it was copied.
 */
int remote_view_read(struct emad_client *client, const struct client_message *question, const struct emad_view_options *options,
                     const struct view_choice *choice, int64_t deadline_ms, struct remote_image *ret_image,
                     struct reason *reason);

/*
 * Copies bytes of a version's image to the range's buffer. view: the request for the version. image and tensor_count are missing in
 * *ret_facts.
 */
int remote_view_range(struct emad_client *client, const struct request *view, const struct emad_range *range,
                      int64_t deadline_ms, struct emad_view_info *ret_facts, struct reason *reason);

/*
 * Copies a file that another node may delete; only its header if the options name no tensor. Of the facts only those of
 * the image are set. STATUS_EREVOKED: the file is gone.
 */
int remote_view_copy_file(struct emad_client *client, int fd, uint64_t bytes, const struct emad_view_options *options,
			  struct remote_image *ret_image, struct reason *reason);

/* A version that stays leased between reads. It works over ipc, too. */
struct remote_lease;

/* view: the request for the version. */
int remote_lease_open(struct emad_client *client, const struct request *view, int64_t deadline_ms, struct remote_lease **ret_lease,
                      struct reason *reason);
void remote_lease_close(struct remote_lease *lease);
const struct emad_view_info *remote_lease_facts(const struct remote_lease *lease);
/* As emad_view_score. */
struct emad_score remote_lease_identity(const struct remote_lease *lease);
/* The header is fetched once, and borrowed until the lease is closed. */
int remote_lease_header(struct remote_lease *lease, const struct safetensors **ret_tensors, struct reason *reason);
/* STATUS_EREVOKED: the lease has ended. */
int remote_lease_read(const struct remote_lease *lease, uint64_t offset, void *bytes, size_t byte_count, struct reason *reason);

/* STATUS_EARGUMENT, with the numbers, if the range does not lie in an image of that size. */
int range_check(const struct emad_range *range, uint64_t image_bytes, struct reason *reason);

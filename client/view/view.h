/*
 * Views for the rest of the library: the calls of emad.h, with a reason for their caller instead of this thread's latest failure.
 */
#pragma once

#include "client/connection/client.h"
#include "proto/format/safetensors.h"

/* What a caller of emad_view_open_elements wants beside the options: a step (NULL: none) and elements (NULL: whole tensors). */
struct view_choice {
	const uint64_t *step;
	const struct emad_elements *elements;
	size_t element_count;
	bool is_streamed; /* a joined view is not copied into memory: it has no image, and is read by view_stream */
	bool is_to_keep;  /* as emad_view_open_to_keep */
	bool is_to_watch; /* as emad_view_open_to_watch */
};

/*
 * Fills in the request for a version. It borrows model and profile. step: the only step that will do; NULL: any that the options
 * allow. STATUS_EARGUMENT, STATUS_ENAME.
 */
int view_request(const struct emad_client *client, const char *model, const char *profile,
                 const struct emad_view_options *options, const uint64_t *step, struct request *ret_request,
                 struct reason *reason);

/* choice NULL: any version that the options allow, and whole tensors. */
int view_open(struct emad_client *client, const char *model, const char *profile, const struct emad_view_options *options,
              const struct view_choice *choice, struct emad_view **ret_view, struct reason *reason);
int view_check(struct emad_view *view, struct reason *reason);
/* Reads bytes of the tensors of a view without an image. offset: as in its entries. */
int view_stream(struct emad_view *view, uint64_t offset, void *bytes, size_t byte_count, struct reason *reason);
/* As view_check, after the last read. It also compares the checksums of files that were streamed. */
int view_verify(struct emad_view *view, struct reason *reason);
int view_info(struct emad_view *view, struct emad_view_info *ret_info, struct reason *reason);
/* As view_info, without tensor_count: that would need the image's header. */
void view_facts(const struct emad_view *view, struct emad_view_info *ret_facts);
/* How far the weights that led to this version were from the average before. */
double view_drift(const struct emad_view *view);
/* Parses the image's header. The result is borrowed until the view is closed. */
int view_tensors(struct emad_view *view, const struct safetensors **ret_tensors, struct reason *reason);

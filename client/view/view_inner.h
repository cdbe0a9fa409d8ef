/*
 * What three files share: view.c opens views, view_header.c reads the headers of their images, view_tensors.c their tensors.
 */
#pragma once

#include <stdint.h>
#include <sys/types.h>

#include "client/emad.h"
#include "proto/format/safetensors.h"
#include "proto/wire/layout.h"
#include "proto/wire/status.h"

struct emad_view {
	pid_t pid;      /* the process that opened it; a view needs no client once it is open */
	char *model;    /* owned */
	char *profile;  /* owned; NULL: the model's first */
	struct joined_view *joined; /* owned; NULL: the view is of one daemon */
	int connection; /* owned; the lease ends with it; -1: the image is a copy or a file, which nobody takes back */
	int fd;         /* owned; the slot, the copy or the file, read-only */
	uint8_t *map;   /* owned; the slot from its start to the image's end, or the copy */
	uint64_t map_bytes;
	uint64_t fence;         /* the slot's fence while the lease holds */
	uint64_t lease_ms;      /* for how long it holds at least */
	uint64_t region_offset; /* where the image begins in the slot */
	uint64_t region_bytes;
	struct emad_view_info facts; /* tensor_count is 0 until it is needed */
	enum emad_served_dtype served; /* the only dtype in which tensors are read; EMAD_DTYPE_KEPT: any */
	double drift;
	uint64_t average_id; /* for scores: the version's branch, else the run's origin; 0: the daemon has said neither
			      */
	uint64_t image_tensor_count; /* the same; tied weights count once */
	struct safetensors *tensors; /* owned; all wanted tensors and the metadata; NULL until a caller needs all */
	struct safetensors *metadata; /* owned; the metadata without tensors, for callers that need no more; NULL until then */
	void *found;                  /* owned; tensors that were found by name while `tensors` is NULL: a tree of struct safetensors */
	struct json_t *own_names;     /* owned; the attribute emad.names, or JSON's null without one; NULL until it is needed */
	struct json_t *given_names;   /* owned; the own names that callers have borrowed, by their stored ones */
	uint64_t question_count;      /* how often the library has asked the daemon for one of them */
};

/* The slot that a view has mapped. The view must not be a copy. */
static inline const struct slot_header *view_slot(const struct emad_view *view)
{
	return (const struct slot_header *)(const void *)view->map;
}

/* 0 if the handle is a view that this process has opened. STATUS_EARGUMENT, STATUS_EFORKED. */
int view_usable(const struct emad_view *view, struct reason *reason);

/* Parses the image's whole header into view->tensors, unless they are known. */
int view_parse(struct emad_view *view, struct reason *reason);

/* Reads the image's metadata. *ret_metadata may have tensors, too, and is borrowed until the view is closed. */
int view_metadata(struct emad_view *view, const struct safetensors **ret_metadata, struct reason *reason);

/*
 * Writes the body of a request for a version. The daemon answers with what the image's header says of these tensors. The caller frees
 * the body. NULL: a text is missing or empty, the texts are too long, or there is no memory: send the request without a body.
 */
char *view_names(const char *const *names, size_t count, size_t *ret_bytes);

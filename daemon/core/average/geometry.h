/*
 * The geometry of a slot: which tensors and profiles lie where. Made once and never changed; a model that gets other
 * profiles or tensors gets another geometry, and an update leads from the one to the other (apply.h).
 *
 * Shared by its holders on the loop thread; the workers only read it.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/average/correction.h"
#include "proto/format/image.h"
#include "proto/schedule/profile.h"
#include "proto/tensor/manifest.h"
#include "proto/wire/limits.h"
#include "proto/wire/status.h"

/* What one profile does with one tensor, and where it lies. */
struct placement {
	enum schedule_entry entry; /* ENTRY_DROP: it is not there */
	enum dtype dtype;          /* of the kept values */
	uint8_t group;             /* whose decay the tensor follows. 0: that of the profile's schedule; else that of rule `group - 1` */
	uint64_t offset;           /* bytes from the start of the slot's segment */
};

struct geometry {
	uint32_t share_count; /* holders beside the first */
	struct manifest *manifest; /* shared */
	uint32_t profile_count;
	struct profile *profiles; /* owned */
	char *specifications[PROFILE_COUNT_MAX]; /* owned; of the profiles, as profile_format writes them */
	struct image *images[PROFILE_COUNT_MAX]; /* owned */
	struct correction corrections[PROFILE_COUNT_MAX]; /* what each profile is made of */
	uint64_t region_offsets[PROFILE_COUNT_MAX];
	uint64_t notes_offset, description_offset;
	uint64_t slot_bytes;
	uint8_t *description; /* owned; description.h; NULL when no more slots will be made */
	size_t description_bytes;
	uint64_t checksum; /* equal where the same tensors are at the same places, averaged in the same way */
	uint32_t dropped;  /* profiles_dropped */
	struct placement *placements; /* owned; [tensor * profile_count + profile] */
	uint64_t *origins; /* owned; [tensor] its place in the first profile that holds it, in elements of the slot */
};

/*
 * Lays out the slots; takes a share of the manifest. metadata_capacity as for image_create. STATUS_ELIMIT,
 * STATUS_EPROFILE, -ENOMEM with a sentence.
 */
int geometry_create(struct manifest *manifest, const struct profile *profiles, uint32_t profile_count,
                    size_t metadata_capacity, struct geometry **ret_geometry, struct reason *reason);

struct geometry *geometry_share(struct geometry *geometry);

/* Frees the description. Call it when the slots have been made, because each holds a copy. */
void geometry_forget_description(struct geometry *geometry);

/* Goes on with slots that were made for another geometry, and fit this one. */
void geometry_settle(struct geometry *geometry, const struct geometry *made);

/* Gives up a share; the last holder's call frees the geometry. NULL is allowed. */
void geometry_destroy(struct geometry *geometry);

/* The index of the profile of that name, or -1. */
int32_t geometry_profile(const struct geometry *geometry, const char *name);

/* Whether slots of one geometry can be taken as slots of the other: they have the same bytes at the same places. */
bool geometry_fits(const struct geometry *geometry, const struct geometry *other);

/*
 * Whether every average of the geometry would go on in a model of these tensors and profiles: the model has the tensor, in the
 * same shape, and a profile of that name that averages it.
 */
bool geometry_is_continued(const struct geometry *geometry, const struct manifest *manifest,
                           const struct profile *profiles, uint32_t profile_count);

/*
 * Finds in a slot of `from` the values from which `to` goes on: those of the tensor of the same name and shape in the
 * profile of the same name; entry ENTRY_DROP where there is none, or none of a type to go on from (integers that are to
 * be averaged now, entries of another dtype that are not averaged). ret_sources has one entry a tensor and profile of
 * `to`, in the order of its placements.
 */
void geometry_sources(const struct geometry *to, const struct geometry *from, struct placement *ret_sources);

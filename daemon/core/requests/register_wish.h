/*
 * What a register request asks for. See register.c for what it gets.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/config/guards.h"
#include "proto/schedule/profile.h"
#include "proto/tensor/manifest.h"
#include "proto/util/lineage.h"
#include "proto/wire/limits.h"

struct call;

/* ANEW is the same as NEVER, and ASIDE the same as BACK. In earlier releases only these two archived anything. */
enum resume { RESUME_AUTO, RESUME_ADAPT, RESUME_NEVER, RESUME_MUST, RESUME_ANEW };
enum rewind { REWIND_REFUSE, REWIND_CONTINUE, REWIND_BACK, REWIND_ASIDE, REWIND_RESTORE, REWIND_ARCHIVE };

/* What the request says, checked without a look at the model. */
struct wish {
	char name[MODEL_NAME_BYTES_MAX + 1];
	enum resume resume;
	bool begins_anew; /* NEVER or ANEW */
	enum rewind rewind;
	bool has_lineage;       /* the trainer seeds every profile next */
	struct lineage lineage; /* of those seeds; empty: not known */
	bool coalesces;
	uint64_t stride;
	struct guards guards;
	struct reason doubt; /* what of its profiles and guards may be meant otherwise; empty: nothing */
	uint32_t world;
	uint32_t rank;
	bool takes_profiles; /* the request names none: it takes those of the model, or the defaults if there is no model */
	uint32_t profile_count;
	struct profile profiles[PROFILE_COUNT_MAX];
	char *attributes;          /* owned; NULL when none are given */
	struct manifest *manifest; /* owned; its pieces are this rank's */
};

/* Fills in the wish; wish_finish is right on failure too. */
int wish_make(struct call *call, struct wish *wish);
void wish_finish(struct wish *wish);

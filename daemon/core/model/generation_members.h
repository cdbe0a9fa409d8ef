/*
 * The plain members of manifest.json, for generation_text.c, which writes them, and generation_decode.c, which reads
 * them. A row is X(name, field, presence), and the field's type says how it is written.
 */
#pragma once

enum presence {
	MEMBER_REQUIRED,
	MEMBER_OPTIONAL,    /* earlier releases did not write it */
	MEMBER_UNLESS_ZERO, /* it is left out if it is 0 */
};

/* clang-format off */

/* Of struct generation. NAMED_FACTS (facts.h) follow, each MEMBER_UNLESS_ZERO. */
#define GENERATION_MEMBERS(X) \
	X("world",          world,            MEMBER_REQUIRED) \
	X("epoch",          epoch,            MEMBER_REQUIRED) \
	X("version",        version,          MEMBER_REQUIRED) \
	X("step",           step,             MEMBER_REQUIRED) \
	X("updates",        updates,          MEMBER_REQUIRED) \
	X("calls",          calls,            MEMBER_REQUIRED) \
	X("published_us",   published_us,     MEMBER_REQUIRED) \
	X("has_step",       facts.has_step,   MEMBER_REQUIRED) \
	X("model_step",     facts.step,       MEMBER_REQUIRED) \
	X("stride",         facts.stride,     MEMBER_REQUIRED) \
	X("managed",        facts.managed,    MEMBER_REQUIRED) \
	X("average_id",     facts.average_id, MEMBER_OPTIONAL)

/* Of struct generation_profile. */
#define PROFILE_MEMBERS(X) \
	X("updates",        facts.updates,    MEMBER_REQUIRED) \
	X("calls",          facts.calls,      MEMBER_REQUIRED) \
	X("fired",          facts.fired,      MEMBER_OPTIONAL) \
	X("decay_rest",     facts.decay_rest, MEMBER_REQUIRED) \
	X("decay",          facts.decay,      MEMBER_REQUIRED) \
	X("action",         facts.action,     MEMBER_REQUIRED) \
	X("nonfinite",      facts.nonfinite,  MEMBER_REQUIRED) \
	X("drift",          facts.drift,      MEMBER_REQUIRED) \
	X("value_norm",     facts.value_norm, MEMBER_REQUIRED) \
	X("snapshot_begun", snapshot_begun,   MEMBER_UNLESS_ZERO)

/* clang-format on */

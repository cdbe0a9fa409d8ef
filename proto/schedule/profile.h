/*
 * A profile: one averaged copy of a model. It has a name, a schedule, and rules for the tensors that are to be treated
 * otherwise than the schedule's library does:
 *
 *     name=schedule[;rule]...      ema=yolo:decay=0.9999;copy=*.running_*;average@0.99=lora_*;drop=head.*
 *
 * A rule is `action=pattern`: average, copy (the latest value), freeze (the value at the start), drop (not held), or
 * average@DECAY for a decay of their own. Patterns are globs over canonical names: * any characters, ? one, [a-z] one of
 * a set, [!a-z] one outside of it. The first rule that matches wins. Integers are never averaged: `average` skips them.
 * The pattern @marked matches the tensors that the trainer has marked, however many they are and whatever their names.
 */
#pragma once

#include "proto/schedule/schedule.h"
#include "proto/tensor/dtype.h"
#include "proto/tensor/manifest.h"
#include "proto/wire/limits.h"
#include "proto/wire/status.h"

struct profile_rule {
	char pattern[PATTERN_BYTES_MAX + 1];
	enum schedule_entry entry;
	bool has_decay;
	double decay;
};

struct profile {
	char name[PROFILE_NAME_BYTES_MAX + 1];
	struct schedule schedule;
	uint32_t rule_count;
	struct profile_rule rules[RULE_COUNT_MAX];
};

/* Parses a specification. Sentences as schedule_parse; STATUS_ENAME for the name, STATUS_ELIMIT, STATUS_ESCHEDULE. */
int profile_parse(const char *specification, size_t bytes, struct profile *ret_profile, struct reason *reason);

/* The canonical specification; PROFILE_BYTES_MAX + 1 bytes always suffice. */
int profile_format(const struct profile *profile, char *text, size_t text_capacity);

/*
 * For a profile that goes on from the average of another one: what its schedule says of updates before the start is as
 * that average has it, which counts them itself.
 */
void profile_resume(struct profile *profile, const struct profile *before);

/*
 * 0 when both lists name the same profiles with the same schedules and rules in the same order, else STATUS_EPROFILE
 * with the first difference.
 */
int profile_compare(const struct profile *here, uint32_t here_count, const struct profile *model,
                    uint32_t model_count, struct reason *reason);

/* What a profile does with one tensor. */
struct profile_choice {
	enum schedule_entry entry;
	enum dtype dtype; /* as kept: the shadow's type where it is averaged, else the tensor's own */
	int32_t rule;     /* index of the rule that decided; -1: the default of the schedule's library */
};

struct profile_choice profile_choose(const struct profile *profile, const struct tensor *tensor);

/* The schedule by which tensors of a choice are averaged: the profile's, with the rule's decay if it has one. */
struct schedule profile_schedule(const struct profile *profile, int32_t rule);

/* Whether as many profiles have the same names and schedules, and rules that come to the same for each of these tensors. */
bool profiles_treat_alike(const struct profile *a, const struct profile *b, uint32_t count, const struct manifest *manifest);

/* Whether all profiles drop a tensor. */
bool profiles_drop(const struct profile *profiles, uint32_t count, const struct tensor *tensor);

/* A checksum of the tensors of at least FROZEN_BYTES_MIN that all profiles drop, in any order; 0: there are none. */
uint32_t profiles_dropped(const struct profile *profiles, uint32_t count, const struct manifest *manifest);

/* Whether a profile has one of the names that posthoc= gives to its profiles. */
bool profile_is_posthoc(const char *name);

/* Whether a name matches a pattern. At most pattern bytes * name bytes steps. */
bool pattern_matches(const char *pattern, const char *name);

/* Whether a pattern matches all that another one does, as far as can be told. */
bool pattern_covers(const char *pattern, const char *other);

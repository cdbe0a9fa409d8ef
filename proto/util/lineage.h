/*
 * The past of a version. After a rollback, or a crash that loses steps, two different EMAs have the same run and step.
 * So a version is named by its branch and step, and whoever continues from anything but the newest version of a branch,
 * or cannot be sure of that, starts a new one.
 *
 *     a: 0 ... 10 ... 30          the lineage of (c, 25) is "a:10,b:20,c"
 *               \
 *                b: 11 ... 20 ... 40
 *                           \
 *                            c: 21 ... 25
 *
 * The version that a rollback or a resume returns to keeps its name: step 10 is (a, 10) on all three branches.
 *
 * Pure; any thread.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#define NO_STEP UINT64_MAX

enum {
	BRANCH_COUNT_MAX = 64,                      /* older ones are forgotten */
	LINEAGE_TEXT_BYTES = BRANCH_COUNT_MAX * 38, /* with the NUL */
};

struct branch {
	uint64_t id; /* random, and not 0 */
	/* Of its first version. Nobody knows which branch the steps before that are of. NO_STEP: it has no version. */
	uint64_t first_step;
	uint64_t last_step; /* at which the next branch forks; NO_STEP for the newest one */
	/* The run has abandoned its versions with lower numbers and steps after last_step. 0: it had none. */
	uint64_t end_version;
};

struct lineage {
	uint32_t count;
	struct branch branches[BRANCH_COUNT_MAX]; /* oldest first */
};

/* Whether the version (branch, step) is in this past. */
bool lineage_has(const struct lineage *lineage, uint64_t branch, uint64_t step);

/*
 * As lineage_has, and also true if the lineage does not know the branch of that step: the daemon has skipped the step,
 * has not reached it, or has forgotten its branch.
 */
bool lineage_may_have(const struct lineage *lineage, uint64_t branch, uint64_t step);

/* The last step up to `step` that is in both pasts. NO_STEP: they have no branch in common. */
uint64_t lineage_shared(const struct lineage *one, const struct lineage *other, uint64_t step);

/* The branch of a step; 0 if the lineage is empty. */
uint64_t lineage_branch(const struct lineage *lineage, uint64_t step);

/* Whether the run has abandoned a version of its own, given by its number and step. */
bool lineage_abandons(const struct lineage *lineage, uint64_t version, uint64_t step);

/* The step at which the newest branch has forked, or NO_STEP. */
uint64_t lineage_fork_step(const struct lineage *lineage);

/* The step of the newest branch's first version, or NO_STEP. */
uint64_t lineage_first_step(const struct lineage *lineage);

/* Starts the branch `id` after a step, or as the first one of an empty lineage. end_version: see struct branch. */
void lineage_fork(struct lineage *lineage, uint64_t id, uint64_t step, uint64_t end_version);

/* Replaces all that follows a shared step by the branches of another lineage. lineage_fork must follow. */
void lineage_join(struct lineage *lineage, const struct lineage *other, uint64_t shared_step);

/* Notes a new version. Returns whether it is the first one of the newest branch. */
bool lineage_extend(struct lineage *lineage, uint64_t step);

/*
 * The text has the ids in 16 hexadecimal digits, each but the last with its last step. "" is the empty lineage.
 * lineage_parse returns false for anything else.
 */
void lineage_format(const struct lineage *lineage, char ret_text[LINEAGE_TEXT_BYTES]);
bool lineage_parse(const char *text, size_t text_bytes, struct lineage *ret_lineage);

/* Whether the ids are not 0, the steps rise, and only the newest branch has no end. */
bool lineage_is_valid(const struct lineage *lineage);

/*
 * See lineage.h.
 */
#include "proto/util/lineage.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

/* Searches from the end, because lineage_join may list a branch twice. */
static const struct branch *find(const struct lineage *lineage, uint64_t id)
{
	for (uint32_t i = lineage->count; i-- > 0;)
		if (lineage->branches[i].id == id)
			return &lineage->branches[i];
	return NULL;
}

/* The index of the branch that a step is on. The lineage must not be empty. */
static uint32_t index_at(const struct lineage *lineage, uint64_t step)
{
	uint32_t i = 0;

	while (i + 1 < lineage->count && lineage->branches[i].last_step < step)
		i++;
	return i;
}

static uint64_t smaller(uint64_t a, uint64_t b)
{
	return a < b ? a : b;
}

bool lineage_has(const struct lineage *lineage, uint64_t branch, uint64_t step)
{
	const struct branch *found = find(lineage, branch);

	return found && step <= found->last_step;
}

bool lineage_may_have(const struct lineage *lineage, uint64_t branch, uint64_t step)
{
	const struct branch *left = find(lineage, branch), *last;

	if (lineage->count == 0 || lineage_has(lineage, branch, step))
		return true;
	last = &lineage->branches[index_at(lineage, step)];
	/* Once the run has left a branch and computed a step of its own, no later step of that branch is in its past. */
	for (const struct branch *at = left ? left + 1 : last; at < last; at++)
		if (at->first_step <= step)
			return false;
	return step < last->first_step;
}

uint64_t lineage_shared(const struct lineage *one, const struct lineage *other, uint64_t step)
{
	for (uint32_t i = one->count; i-- > 0;) {
		const struct branch *theirs = find(other, one->branches[i].id);

		if (theirs)
			return smaller(step, smaller(one->branches[i].last_step, theirs->last_step));
	}
	return NO_STEP;
}

uint64_t lineage_branch(const struct lineage *lineage, uint64_t step)
{
	return lineage->count > 0 ? lineage->branches[index_at(lineage, step)].id : 0;
}

bool lineage_abandons(const struct lineage *lineage, uint64_t version, uint64_t step)
{
	for (uint32_t i = 0; i < lineage->count; i++)
		if (version < lineage->branches[i].end_version && step > lineage->branches[i].last_step)
			return true;
	return false;
}

uint64_t lineage_fork_step(const struct lineage *lineage)
{
	return lineage->count > 1 ? lineage->branches[lineage->count - 2].last_step : NO_STEP;
}

uint64_t lineage_first_step(const struct lineage *lineage)
{
	return lineage->count > 0 ? lineage->branches[lineage->count - 1].first_step : NO_STEP;
}

/* ---- changes ----------------------------------------------------------------------------------------------------- */

static void append(struct lineage *lineage, struct branch branch)
{
	if (lineage->count == BRANCH_COUNT_MAX)
		memmove(lineage->branches, lineage->branches + 1, --lineage->count * sizeof branch);
	lineage->branches[lineage->count++] = branch;
}

/* Drops the branches that begin after a step, and returns the one that is left at the end. */
static struct branch *cut(struct lineage *lineage, uint64_t step)
{
	lineage->count = index_at(lineage, step) + 1;
	return &lineage->branches[lineage->count - 1];
}

void lineage_fork(struct lineage *lineage, uint64_t id, uint64_t step, uint64_t end_version)
{
	if (lineage->count > 0) {
		struct branch *parent = cut(lineage, step);

		/* What an earlier fork at this very step has abandoned stays abandoned. */
		if (end_version != 0 || parent->last_step != step)
			parent->end_version = end_version;
		parent->last_step = smaller(step, NO_STEP - 1);
	}
	append(lineage, (struct branch){.id = id, .first_step = NO_STEP, .last_step = NO_STEP});
}

void lineage_join(struct lineage *lineage, const struct lineage *other, uint64_t shared_step)
{
	const uint32_t next = index_at(other, shared_step + 1);
	struct branch *shared = cut(lineage, shared_step);

	if (shared->last_step != shared_step)
		shared->end_version = 0;
	shared->last_step = shared_step;
	/* If the shared branch itself goes further there, it is listed again: its first part may end an abandonment. */
	for (uint32_t i = next; i < other->count; i++)
		append(lineage,
		       (struct branch){.id = other->branches[i].id, .last_step = other->branches[i].last_step});
}

bool lineage_extend(struct lineage *lineage, uint64_t step)
{
	if (lineage->count == 0 || index_at(lineage, step) + 1 < lineage->count ||
	    lineage_first_step(lineage) != NO_STEP)
		return false;
	lineage->branches[lineage->count - 1].first_step = step;
	return true;
}

/* ---- text -------------------------------------------------------------------------------------------------------- */

void lineage_format(const struct lineage *lineage, char ret_text[LINEAGE_TEXT_BYTES])
{
	char *at = ret_text;

	*at = '\0';
	for (uint32_t i = 0; i < lineage->count; i++) {
		at += sprintf(at, "%016" PRIx64, lineage->branches[i].id);
		if (i + 1 < lineage->count)
			at += sprintf(at, ":%" PRIu64 ",", lineage->branches[i].last_step);
	}
}

bool lineage_parse(const char *text, size_t text_bytes, struct lineage *ret_lineage)
{
	char copy[LINEAGE_TEXT_BYTES], again[LINEAGE_TEXT_BYTES], *at = copy;
	struct lineage lineage = {.count = 0};

	if (text_bytes >= sizeof copy)
		return false;
	memcpy(copy, text, text_bytes);
	copy[text_bytes] = '\0';
	while (*at && lineage.count < BRANCH_COUNT_MAX) {
		struct branch *branch = &lineage.branches[lineage.count++];

		branch->id = strtoull(at, &at, 16);
		branch->last_step = *at ? strtoull(at + 1, &at, 10) : NO_STEP;
		at += *at != '\0';
	}
	/* Writing it again is the simplest way to refuse all that strtoull tolerates. */
	lineage_format(&lineage, again);
	if (!lineage_is_valid(&lineage) || strlen(again) != text_bytes || strcmp(again, copy) != 0)
		return false;
	*ret_lineage = lineage;
	return true;
}

bool lineage_is_valid(const struct lineage *lineage)
{
	for (uint32_t i = 0; i < lineage->count; i++) {
		const struct branch *branch = &lineage->branches[i];

		if (branch->id == 0 || (i > 0 && branch->last_step <= branch[-1].last_step) ||
		    (branch->last_step == NO_STEP) != (i + 1 == lineage->count))
			return false;
	}
	return true;
}

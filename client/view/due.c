/*
 * When the next version is due for a reader that takes one every so many steps. See emad_due_begin in emad.h.
 */
#include "client/emad.h"

#include "proto/util/lineage.h"

#include <string.h>

/* The first multiple of due->every behind a step; UINT64_MAX if there is none. */
static uint64_t multiple_behind(const struct emad_due *due, uint64_t step)
{
	const uint64_t count = step / due->every + 1;
	uint64_t multiple;

	return __builtin_mul_overflow(count, due->every, &multiple) ? UINT64_MAX : multiple;
}

/* The last step, due->until, is due even if it is no multiple. */
static void step_set(struct emad_due *due, uint64_t step)
{
	due->step = step < due->until ? step : due->until;
}

void emad_due_begin(struct emad_due *due, uint64_t every, uint64_t until, uint64_t newest)
{
	*due = (struct emad_due){.every = every ? every : 1, .until = until, .seen = newest};
	step_set(due, newest % due->every == 0 ? newest : multiple_behind(due, newest));
}

int emad_due_take(struct emad_due *due, uint64_t step)
{
	due->seen = step;
	step_set(due, multiple_behind(due, step));
	return step < due->until;
}

int emad_due_see(struct emad_due *due, uint64_t newest)
{
	const int went_back = newest < due->seen;

	if (went_back)
		emad_due_begin(due, due->every, due->until, newest);
	due->seen = newest;
	return went_back;
}

void emad_due_resume(struct emad_due *due, const char *lineage)
{
	struct lineage parsed;
	const bool has_resumed =
		lineage && lineage_parse(lineage, strlen(lineage), &parsed) && lineage_fork_step(&parsed) <= due->seen;
	const uint64_t passed = multiple_behind(due, has_resumed ? lineage_fork_step(&parsed) : 0);

	if (passed < due->step)
		due->step = passed;
}

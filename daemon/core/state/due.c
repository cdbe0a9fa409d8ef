/*
 * A pairing heap (Fredman, Sedgewick, Sleator, Tarjan: "The pairing heap", 1986). See due.h.
 */
#include "daemon/core/state/due.h"

#include "daemon/core/model/model.h"
#include "daemon/core/state/service_state.h"

/* Makes one heap of two, either of which may be NULL. */
static struct model *join(struct model *a, struct model *b)
{
	if (!a || !b)
		return a ? a : b;
	if (b->due.ms < a->due.ms) {
		struct model *later = a;

		a = b;
		b = later;
	}
	b->due.previous = a;
	b->due.next = a->due.child;
	if (b->due.next)
		b->due.next->due.previous = b;
	a->due.child = b;
	return a;
}

/* Makes one heap of the children of a model that leaves: first of neighbours, then of these pairs from the last to the first. */
static struct model *join_all(struct model *first)
{
	struct model *pairs = NULL, *all = NULL;

	while (first) {
		struct model *a = first, *b = a->due.next, *pair;

		first = b ? b->due.next : NULL;
		a->due.next = a->due.previous = NULL;
		if (b)
			b->due.next = b->due.previous = NULL;
		pair = join(a, b);
		pair->due.next = pairs;
		pairs = pair;
	}
	while (pairs) {
		struct model *pair = pairs;

		pairs = pair->due.next;
		pair->due.next = NULL;
		all = join(all, pair);
	}
	return all;
}

static void leave(struct service *service, struct model *model)
{
	struct due *due = &model->due;
	struct model *children = join_all(due->child);

	if (service->due_first == model) {
		service->due_first = children;
	} else {
		if (due->previous->due.child == model)
			due->previous->due.child = due->next;
		else
			due->previous->due.next = due->next;
		if (due->next)
			due->next->due.previous = due->previous;
		service->due_first = join(service->due_first, children);
	}
	*due = (struct due){ .ms = 0 };
}

void due_set(struct service *service, struct model *model, uint64_t due_ms)
{
	due_ms += due_ms == 0;
	if (model->due.ms == due_ms)
		return;
	if (model->due.ms != 0)
		leave(service, model);
	if (due_ms == UINT64_MAX)
		return;
	model->due.ms = due_ms;
	service->due_first = join(service->due_first, model);
}

struct model *due_first(const struct service *service)
{
	return service->due_first;
}

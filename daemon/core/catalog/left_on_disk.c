/*
 * Keeps the list of these models. See left_on_disk.h.
 */
#include "daemon/core/catalog/left_on_disk.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/average_id.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/service/service_state.h"
#include "daemon/core/store/generation_text.h"
#include "proto/util/sentence.h"

struct left_model *left_find(const struct service *service, const char *name)
{
	struct left_model *left = service->recovery.left;

	while (left && strcmp(left->name, name) != 0)
		left = left->next;
	return left;
}

/* A new note, or NULL without memory. */
static struct left_model *add(struct service *service, const char *name)
{
	struct left_model *left = calloc(1, sizeof *left);

	if (!left)
		return NULL;
	strcpy(left->name, name);
	left->owner.uid = OWNER_UNKNOWN;
	left->next = service->recovery.left;
	service->recovery.left = left;
	return left;
}

bool left_add(struct service *service, const char *name)
{
	return add(service, name) != NULL;
}

void left_describe(struct left_model *left, const struct stored_model *stored)
{
	left->stored = *stored;
	left->owner = stored->owner;
	left->average_id = stored->average_id;
	left->is_known = true;
}

bool left_end(struct service *service, const struct model *model)
{
	struct generation *generation = malloc(sizeof *generation);
	struct left_model *left = left_find(service, model->name);
	struct stored_model stored;

	if (generation && !left)
		left = add(service, model->name);
	if (generation && left) {
		saved_state_generation(model, (uint32_t)model->versions.current, generation);
		generation->manifest = model->manifest;
		stored_model_write(generation, &stored);
		left_describe(left, &stored);
		left->cause = LEFT_ENDED;
	}
	free(generation);
	return generation && left;
}

void left_return(struct service *service, const struct model *model)
{
	const size_t name_bytes = strlen(model->name);

	if (!service->recovery.settled || model->checkpoint.owns || model->checkpoint.wall_us != 0 ||
	    average_id_given_up(model->facts.average_id) == GIVEN_UP_NONE || service_find(service, model->name, name_bytes) ||
	    left_find(service, model->name))
		return;
	/* If there is no memory for the note, the next daemon finds the average. */
	(void)left_add(service, model->name);
}

bool left_note(struct service *service, const char *name, enum left_cause cause, const struct generation *generation,
               const char *why)
{
	struct left_model *left = left_find(service, name);

	if (!left)
		left = add(service, name);
	if (!left)
		return false;
	left->cause = cause;
	left->failed = true;
	if (generation) {
		left->owner = generation->facts.owner;
		left->average_id = average_id_of(generation->facts.average_id, name);
	}
	reason_set(&left->why, 0, "%s", why);
	return true;
}

void left_keep(struct service *service, const struct model *model, const char *why)
{
	struct left_model *left;

	if (!left_note(service, model->name, LEFT_UNDECIDED, NULL, why))
		return;
	left = left_find(service, model->name);
	left->owner = model->facts.owner;
	left->average_id = model->facts.average_id;
}

void left_forget(struct service *service, const char *name)
{
	struct left_model **link = &service->recovery.left, *left = left_find(service, name);

	while (*link != left)
		link = &(*link)->next;
	if (left)
		*link = left->next;
	free(left);
}

void left_finish(struct service *service)
{
	while (service->recovery.left) {
		struct left_model *next = service->recovery.left->next;

		free(service->recovery.left);
		service->recovery.left = next;
	}
}

void left_names(const struct service *service, char *text, size_t capacity)
{
	uint64_t more = 0;
	size_t used = 0;

	text[0] = '\0';
	for (const struct left_model *left = service->recovery.left; left; left = left->next) {
		const char *quote = sentence_name_quote(left->name);

		if (left->cause != LEFT_ENDED || left->stored.scored)
			continue;
		if (used + strlen(left->name) + sizeof ", ''" < capacity - 32)
			used += (size_t)snprintf(text + used, capacity - used, "%s%s%s%s", used ? ", " : "", quote, left->name, quote);
		else
			more++;
	}
	if (more > 0)
		snprintf(text + used, capacity - used, " and %" PRIu64 " more", more);
}

int left_check(const struct service *service, const char *name, struct reason *reason)
{
	const struct left_model *left = left_find(service, name);

	if (!left)
		return 0;
	switch (left->cause) {
	case LEFT_NO_ROOM:
		return reason_set(reason, STATUS_ELIMIT, "model '%s' is on disk, and there is no room for it: %s", name,
		                  left->why.text);
	case LEFT_NO_MEMORY:
		return reason_set(reason, STATUS_EMEMORY, "model '%s' is on disk, and there is no memory for it: %s", name,
		                  left->why.text);
	case LEFT_FOREIGN:
		return reason_set(reason, STATUS_EEXISTS, "model '%s' is on disk, and this emad cannot take it up: %.300s; "
		                  "resume=never starts another one in its place", name, left->why.text);
	case LEFT_ENDED:
	case LEFT_UNDECIDED:
		return reason_set(reason, STATUS_EBUSY, "model '%s' is on disk, and has not been read yet", name);
	case LEFT_UNREAD:
		break;
	}
	return reason_set(reason, STATUS_EBUSY, "model '%s' is on disk, and cannot be read: %.300s; the daemon tries again, and "
	                  "nobody begins it anew meanwhile", name, left->why.text);
}

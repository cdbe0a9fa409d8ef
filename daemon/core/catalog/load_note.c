/*
 * See load_note.h.
 */
#include "daemon/core/catalog/load_note.h"

#include <stdlib.h>
#include <string.h>

#include "daemon/core/catalog/catalog.h"
#include "daemon/core/state/service_state.h"

struct load_note *load_note_find(const struct service *service, const char *name)
{
	struct load_note *note = service->catalog->notes;

	while (note && strcmp(note->name, name) != 0)
		note = note->next;
	return note;
}

struct load_note *load_note_get(struct service *service, const char *name)
{
	struct load_note *note = load_note_find(service, name);

	if (note || !(note = calloc(1, sizeof *note)))
		return note;
	strcpy(note->name, name);
	note->next = service->catalog->notes;
	service->catalog->notes = note;
	return note;
}

struct load_note *load_note_error(struct service *service, const char *name, enum load_error error, const char *why)
{
	struct load_note *note = load_note_get(service, name);

	if (!note)
		return NULL;
	note->error = error;
	note->has_failed = true;
	reason_set(&note->why, 0, "%s", why);
	catalog_outdate(service, name);
	return note;
}

void load_note_forget(struct service *service, const char *name)
{
	struct load_note **link = &service->catalog->notes, *note = load_note_find(service, name);

	if (!note)
		return;
	while (*link != note)
		link = &(*link)->next;
	*link = note->next;
	catalog_outdate(service, name);
	free(note);
}

bool load_note_is_open(const struct service *service, const char *name)
{
	const struct load_note *note = load_note_find(service, name);

	return note && (note->is_wanted || note->error == LOAD_CONFLICT);
}

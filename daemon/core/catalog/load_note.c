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
	const struct catalog_entry *entry = catalog_find(service, name);
	struct load_note *note = entry ? LIST_FIRST(&entry->notes) : NULL;

	while (note && strcmp(note->name, name) != 0)
		note = LIST_NEXT(note, link);
	return note;
}

struct load_note *load_note_get(struct service *service, const char *name)
{
	struct load_note *note = load_note_find(service, name);

	if (note || catalog_reserve(service, name) != 0 || !(note = calloc(1, sizeof *note)))
		return note;
	strcpy(note->name, name);
	LIST_INSERT_HEAD(&catalog_find(service, name)->notes, note, link);
	return note;
}

struct load_note *load_note_error(struct service *service, const char *name, enum load_error error, const char *why)
{
	struct load_note *note = load_note_get(service, name);

	if (!note)
		return NULL;
	note->error = error;
	reason_set(&note->why, 0, "%s", why);
	catalog_outdate(service, name);
	return note;
}

void load_note_forget(struct service *service, const char *name)
{
	struct load_note *note = load_note_find(service, name);

	if (!note)
		return;
	catalog_outdate(service, name);
	note->error = LOAD_OK;
	note->run_id = 0;
	if (note->state != LOAD_IDLE)
		return;
	LIST_REMOVE(note, link);
	free(note);
}

bool load_note_is_open(const struct service *service, const char *name)
{
	const struct load_note *note = load_note_find(service, name);

	return note && (note->state != LOAD_IDLE || note->error == LOAD_CONFLICT);
}

bool load_note_is_reading(const struct service *service, const char *name)
{
	const struct catalog_entry *entry = catalog_find(service, name);

	if (!entry)
		return false;
	LIST_EACH (note, &entry->notes, link)
		if (note->state != LOAD_IDLE)
			return true;
	return false;
}

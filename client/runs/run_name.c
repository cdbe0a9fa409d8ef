/*
 * See run_name.h.
 */
#include "client/runs/run_name.h"

#include "client/connection/nodes.h"
#include "client/connection/reports.h"
#include "client/stored/stored_run.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

bool run_name_has_step(const char *name)
{
	const char *at = strrchr(name, '@');

	return at && at[1] && at[1 + strspn(at + 1, "0123456789")] == '\0';
}

static bool is_run(struct emad_client *client, const char *name)
{
	json_t *list;
	bool is_found;

	if (client->directory)
		return stored_run_is_named(client->directory, name);
	(void)run_list_request(client_first_node(client), -1, &list);
	is_found = run_list_row(list, name) != NULL;
	json_decref(list);
	return is_found;
}

bool run_name_of_step(struct emad_client *client, const char *model, uint64_t step,
		      char ret_name[MODEL_NAME_BYTES_MAX + 1])
{
	/* With a zero before it, the step is the same, but the name is another. */
	for (int digits = snprintf(NULL, 0, "%" PRIu64, step);; digits++) {
		if (snprintf(ret_name, MODEL_NAME_BYTES_MAX + 1, "%s@%0*" PRIu64, model, digits, step) >
		    MODEL_NAME_BYTES_MAX)
			return false;
		if (!is_run(client, ret_name))
			return true;
	}
}

/*
 * See http_route.h.
 */
#include "client/emactl/requests/http_route.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/connection/client.h"
#include "proto/util/percent.h"

static const char MODELS[] = "GET /v1/models ", IMAGE[] = ".safetensors";

/* Reads M out of "/v1/KIND/M" or "/v1/models/M/PROFILE.safetensors", and replaces its escapes. */
static bool model_read(const char *request, char ret_model[MODEL_NAME_BYTES_MAX + 1])
{
	char path[1024], *last;

	if (sscanf(request, "%*s /v1/%*[a-z]/%1023[^? ]", path) != 1)
		return false;
	last = strrchr(path, '/');
	if (last && strstr(last, IMAGE))
		*last = '\0';
	(void)percent_decode(path);
	(void)snprintf(ret_model, MODEL_NAME_BYTES_MAX + 1, "%.*s", MODEL_NAME_BYTES_MAX, path);
	return true;
}

bool http_route_find(struct emad_client *client, const char *request, char *path, size_t capacity)
{
	struct request show = {.operation = OP_SHOW};
	char model[MODEL_NAME_BYTES_MAX + 1];
	struct neighbour neighbour;

	if (!model_read(request, model))
		return false;
	request_set(&show, model, text_of(model));
	if (route_find(client, &show, &neighbour) != ROUTE_NEIGHBOUR)
		return false;
	snprintf(path, capacity, "%s/" USER_DIRECTORY_PAGE, neighbour.runtime_dir);
	return true;
}

char *http_route_list(struct emad_client *client, const char *request)
{
	char *json, *answer;

	if (strncmp(request, MODELS, strlen(MODELS)) != 0 || !client->address->runtime_dir[0] ||
	    !neighbours_exist(client->address->runtime_dir) || emad_list_json(client, client->timeout_ms, &json) != 0)
		return NULL;
	if (asprintf(&answer,
		     "HTTP/1.1 200 OK\r\nConnection: close\r\nContent-Type: application/json\r\n"
		     "Cache-Control: no-store\r\nX-Content-Type-Options: nosniff\r\n"
		     "Cross-Origin-Resource-Policy: same-origin\r\nContent-Length: %zu\r\n\r\n%s",
		     strlen(json), json) < 0)
		answer = NULL;
	emad_free(json);
	return answer;
}

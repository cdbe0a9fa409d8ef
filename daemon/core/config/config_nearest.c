/*
 * Looks through the table of keys. See config_nearest.h.
 */
#include "daemon/core/config/config_nearest.h"

#include <stdio.h>
#include <string.h>

#include "proto/util/nearest.h"

const char *config_section_nearest(const char *name)
{
	const char *names[CONFIG_KEY_COUNT_MAX + 1] = { NULL };
	char word[NEAREST_BYTES_MAX + 1];

	snprintf(word, sizeof word, "%.*s", (int)strcspn(name, " \t"), name); /* a pattern may follow */
	for (int i = 0; i < config_key_count; i++)
		names[i] = config_keys[i].section;
	return nearest_close(word, names);
}

const struct config_key *config_key_nearest(const char *section, const char *name)
{
	const char *names[CONFIG_KEY_COUNT_MAX + 1] = { NULL }, *nearest;
	const struct config_key *key = NULL;

	for (int i = 0; i < config_key_count; i++)
		names[i] = config_keys[i].name;
	nearest = nearest_close(name, names);
	for (int i = 0; nearest && i < config_key_count; i++)
		if (strcmp(config_keys[i].name, nearest) == 0 && (!key || (section && strcmp(config_keys[i].section, section) == 0)))
			key = &config_keys[i];
	return key;
}

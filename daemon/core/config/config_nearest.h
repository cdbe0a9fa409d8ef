/*
 * Finds the section or key that a wrong name probably means.
 */
#pragma once

#include "daemon/core/config/config.h"

/* Both return NULL if nothing is close to the name. */

const char *config_section_nearest(const char *name);

/* The key that is probably meant. section: preferred if several sections have the key; NULL: none is. */
const struct config_key *config_key_nearest(const char *section, const char *name);

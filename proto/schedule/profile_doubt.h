/*
 * Profiles that can be used, and that people write when they mean something else: for settings, registrations and requests.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include "proto/wire/status.h"

/* Whether a specification may be meant otherwise than profile_parse takes it; the sentence begins with the profile's name. */
bool profile_is_doubtful(const char *specification, size_t bytes, struct reason *ret_why);

/* Whether a rule's pattern is probably a regular expression. For settings: a registration knows the tensors, and whether it fits. */
bool profile_has_expression(const char *specification, size_t bytes, struct reason *ret_why);

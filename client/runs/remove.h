/*
 * See remove.c.
 */
#pragma once

#include "client/emad.h"

/* Returns the error with which emad_remove would refuse, or 0. It deletes nothing. */
int remove_check(struct emad_client *client, const char *model, int timeout_ms);

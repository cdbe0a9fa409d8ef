/*
 * Pushes in the caller's thread, or in the library's. See push.h.
 */
#pragma once

#include "client/push/push.h"

/* STATUS_EARGUMENT if the values of a piece are missing. */
int push_data_check(const struct emad_trainer *trainer, const void *const *data, struct reason *reason);

/* Waits until nothing is under way in the background, then does the whole push. */
int push_now(struct emad_trainer *trainer, struct push *push, struct emad_push_result *ret_result, struct reason *reason);

/*
 * Leaves the rest of a push to the library's thread. filled: returns when the program has filled the stage; NULL: there is
 * nothing to wait for.
 */
int push_in_background(struct emad_trainer *trainer, const struct push *push, emad_filled *filled, void *context, struct reason *reason);

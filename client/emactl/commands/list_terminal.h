/*
 * What `list` shows on a terminal: results first, and only what fits. Programs get the full table.
 */
#pragma once

#include "client/emactl/emactl.h"

/* Adds the members "state_text" and "best_text" to a row of the daemon's list. */
void list_texts_add(json_t *model, bool is_ranked);

/* models: such rows. is_ranked: they keep their order. 0 or -ENOMEM. */
int list_terminal_print(const struct emactl *emactl, const json_t *models, bool is_ranked);

/* How a run stands, in one word such as "finished". model: a row of the daemon's list, or its answer to show. */
const char *list_state_text(const json_t *model);

/* The terminal's number of columns. */
size_t list_terminal_width(void);

/*
 * Writes scores as CSV (RFC 4180): the columns step and profile, then one for each metric.
 */
#pragma once

#include "client/emactl/terminal/answer.h"

/* scores: that member of the daemon's answer. wanted: the only metric; NULL: all. -ENOMEM. */
int scores_csv_write(json_t *scores, const char *wanted, FILE *stream);

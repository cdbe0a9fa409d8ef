/*
 * Stores a run's record of reads (model/reads.h) in a file in its directory, and does not sync it.
 * Without that file a resume only has less proof, so a failure is not reported.
 *
 * Loop thread only.
 */
#pragma once

struct instant;
struct model;
struct service;

/* Begins to fetch the record if it must be, or to write it if it has changed and the run has scores or a seed. */
void read_notes_settle(struct service *service, const struct instant *now, struct model *model);

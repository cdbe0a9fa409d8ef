/*
 * Stores a run's record of reads (model/reads.h) as an extended attribute of its directory, and does not sync it.
 * Without that attribute a resume only has less proof, so a failure is not reported.
 *
 * Loop thread only.
 */
#pragma once

struct instant;
struct model;
struct service;

/* Begins a write if the record has changed, and the run has scores that depend on it. */
void read_notes_settle(struct service *service, const struct instant *now, struct model *model);

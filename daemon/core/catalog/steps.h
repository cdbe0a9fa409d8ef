/*
 * Which stored version a step of a run is. Several runs under one name may each have a version of that step, and the
 * name of a directory does not say whose it is. Readers, scores and reports all ask here.
 *
 * `run` is a model's name, which means its current run, or the read-only name of an archived run.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/catalog/inventory.h"

struct model;
struct service;
struct viewer;

/* The version that a model keeps for the scores of a step, or NULL. */
const struct stored_directory *steps_kept(const struct service *service, const struct model *model, uint64_t step);

/* Whether the model's run has written a version, and has computed its step again since, or gone past it another way. */
bool steps_is_superseded(const struct model *model, const struct run_summary *version);

/* The run's version of a step that was written for a score, or NULL. */
const struct stored_directory *steps_version(const struct service *service, const char *run, uint64_t step);

/* The run's checkpoint of a step, or NULL. It is in catalog_directory(service, run). */
const struct generation_name *steps_checkpoint(const struct service *service, const char *run, uint64_t step);

/* Whether a checkpoint in that directory is the run's, and not one of an abandoned step or of the run before it. */
bool steps_has_checkpoint(const struct service *service, const char *run, const struct generation_name *name);

/* Whether a checkpoint has that very version, so that "RUN@STEP" reads it although it is not kept for its score. */
bool steps_is_in_checkpoint(const struct service *service, const char *run, uint64_t step, uint64_t version);

/*
 * The steps of the run's scored versions and checkpoints up to its newest step, ascending, to be freed with free().
 * With since_us, only scored versions that are not older. NULL: no memory.
 */
uint64_t *steps_on_disk(const struct service *service, const char *run, uint64_t since_us, size_t *ret_count);

/* Whether somebody has continued training from the version "MODEL@STEP". It is then a model like any other. */
bool steps_is_trained(const struct service *service, const char *name);

/* Writes the name that means a version whichever run is current. False: it would be too long. */
bool steps_name_write(const struct stored_directory *version, char ret_name[MODEL_NAME_BYTES_MAX + 1]);

/* Writes a name that reads a step of the run: "RUN@STEP", unless another run is called so. False: there is none. */
bool steps_step_name_write(const struct service *service, const char *run, uint64_t step,
			   char ret_name[MODEL_NAME_BYTES_MAX + 1]);

/* Appends to a message which archived run of a model has the step. False: none has it. */
bool steps_name_archived(const struct service *service, const struct viewer *viewer, const char *model, uint64_t step,
			 struct reason *reason);

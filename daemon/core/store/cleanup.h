/*
 * Deletes what need not stay on disk: the runs that retention_decide names, and versions that no run keeps any more. Each
 * deletion is logged with its reason. Marked checkpoints always stay.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/catalog/run_list.h"

struct instant;
struct model;
struct service;
struct store_job;

void cleanup_apply_limits(struct service *service, const struct instant *now);

/* A JOB_DELETE for all that a run owns and shares with no other. NULL: out of memory. */
struct store_job *cleanup_job_create(const struct inventory *inventory, const struct run_list *runs, const struct stored_run *run);

/*
 * Notes that a model has ceased to keep a version. It is deleted by cleanup_versions, once no manifest on disk needs it: a daemon
 * that starts from the model's last checkpoint must find that checkpoint's best versions.
 */
void cleanup_drop_version(struct service *service, const struct model *model, const struct kept_version *version);
void cleanup_versions(struct service *service, const struct instant *now, const struct model *model);

/* Who needs a version, weakest first. */
enum keeper {
	KEEPER_NONE,
	KEEPER_MANIFEST, /* it is a best one in the run's newest checkpoint */
	KEEPER_FOR_NOW,
	KEEPER_FOR_GOOD,
};

/* Who would still need a version in the catalog if the model gave it up for lack of room. */
enum keeper cleanup_other_keeper(const struct service *service, const struct model *model, const struct stored_directory *version);

/* Drops a version in the catalog for lack of room. is_urgent: it is deleted now, even if a manifest needs it. */
void cleanup_give_up(struct service *service, const struct instant *now, const struct stored_directory *version, bool is_urgent);

/* Leaves the archived runs of a model's name their newest checkpoint, marked ones and milestones. Abandoned steps keep theirs. */
void cleanup_archived(struct service *service, const struct instant *now, const struct model *model);

/* Adds a directory to a JOB_DELETE. False: out of memory. */
bool cleanup_job_add(struct store_job *job, const struct stored_directory *directory);

/* Deletes one of a run's older checkpoints. */
void cleanup_checkpoint(struct service *service, const struct instant *now, const struct stored_directory *run,
			const struct generation_name *name);

/* Deletes one directory, unless that has failed before. */
void cleanup_directory(struct service *service, const struct instant *now, const struct stored_directory *directory);

/*
 * The checkpoints of a model on disk: which there are, whose they are, and how they get out of the way. See
 * proto/format/generation.h for what one is; checkpoint.c writes them, recovery.c reads them.
 *
 * A checkpoint is written under a temporary name (write.h), so under its own name it is whole. delete.h deletes checkpoints, and what
 * a crash has left of one.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "daemon/io/store/directory.h"
#include "proto/format/generation.h"

struct job_save;

enum { FILES_ASIDE_NAME_BYTES = GENERATION_DIRECTORY_BYTES + 32 };

/* The file in a checkpoint's directory with which somebody has marked it as staying. */
extern const char FILES_MARK[];

/* The file there that says why the checkpoint was quarantined. */
extern const char FILES_REASON[];

/* What a name in a model's directory means. */
enum files_entry {
	FILES_ENTRY_FOREIGN,    /* emad makes no such name */
	FILES_ENTRY_CHECKPOINT, /* "STEP-VERSION" */
	FILES_ENTRY_DISPLACED,  /* "STEP-VERSION.bad-TIME" or "STEP-VERSION.old-TIME" */
	FILES_ENTRY_UNFINISHED, /* ".STEP-VERSION.ID.tmp" or ".STEP-VERSION.tmp" */
	FILES_ENTRY_DELETED,    /* "STEP-VERSION.deleted" */
};

enum files_entry files_entry_of(const char *name);

struct generation;
struct scores;

struct files_names {
	struct generation_name *items; /* owned; oldest first */
	uint64_t count, capacity;
};

/* Opens a model's directory, which must be there; parent is "checkpoints". As files_directory_open. */
int files_model_open(const struct files_place *place, const char *name, struct files_directory *model, struct reason *reason);

/* What a directory holds, by the form of its names. */
struct files_kind {
	const char *path; /* in sentences */
	bool (*parse)(const char *text, struct generation_name *ret_name);
};
extern const struct files_kind files_checkpoints;

/* Lists the names of a kind in a directory. */
int files_names_list(const struct files_place *place, int directory, const struct files_kind *kind,
                     struct files_names *names, struct reason *reason);

/* The steps of some checkpoints as a phrase: "steps 1200, 1100, 1000 and 3 older ones", or "nothing". */
void files_names_tell(const struct files_names *names, struct reason *reason);

/* Whether a checkpoint is marked. One that cannot be looked into counts as marked. */
bool files_is_marked(const struct files_place *place, int parent, const char *name);

/* Marks a checkpoint, or takes its mark away; it may be so already. */
int files_checkpoint_mark(const struct files_place *place, int parent, const struct generation_name *checkpoint, bool marks,
                          struct reason *reason);

/* What a checkpoint's manifest says of it as a whole. */
int files_summary_read(const struct files_place *place, int directory, const struct generation_name *checkpoint,
		       struct generation_summary *ret_summary, struct reason *reason);

/* The average of one checkpoint, as its manifest says. */
int files_run_id_read(const struct files_place *place, int directory, const struct generation_name *checkpoint,
                       uint64_t *ret_average_id, struct reason *reason);

/* Reads and decodes a checkpoint's manifest, to be freed by generation_finish. */
int files_checkpoint_decode(const struct files_place *place, int directory, const struct generation_name *name,
                          struct generation *ret_manifest, struct reason *reason);

/* Replaces the manifest in a checkpoint's directory in one step: at any moment there is the old one or the new one. */
int files_manifest_replace(const struct files_place *place, int directory, const char *text, size_t bytes, struct reason *reason);

/* Adds an id to a manifest that has none, in one step. */
int files_checkpoint_identify(const struct files_place *place, int directory, const struct generation_name *name, uint64_t id,
                              struct reason *reason);

/* Replaces the scores in a checkpoint's manifest, in one step. */
int files_checkpoint_scores_set(const struct files_place *place, int directory, const struct generation_name *name,
				struct scores *scores, struct reason *reason);

/* Adds a job's score to a checkpoint's manifest, in one step. */
int files_checkpoint_score_add(const struct files_place *place, int directory, struct job_save *save,
			       struct reason *reason);

/* Gives a checkpoint the scores that a later one has, in one step. */
int files_checkpoint_rescore(const struct files_place *place, int directory, const struct generation_name *name,
			     const struct generation_name *later, struct reason *reason);

/*
 * Renames `name` to `aside`, which has FILES_ASIDE_NAME_BYTES and gets "-2", "-3", ... appended if it is taken. Returns 0, or -1 with
 * errno.
 */
int files_name_aside(const struct files_place *place, int directory, const char *name, char *aside);

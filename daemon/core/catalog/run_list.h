/*
 * The runs of a name, and which run owns each directory of its inventory. Listing, disk usage, restoring, removing and the limits
 * all start here. Pure; any thread.
 */
#pragma once

#include "daemon/core/catalog/inventory.h"

enum run_kind {
	RUN_CURRENT,
	RUN_ARCHIVED,
	RUN_ABANDONED, /* the steps that a later run of the same origin has left behind */
};

struct stored_run {
	const struct stored_directory *directory; /* of its checkpoints; borrowed from the inventory */
	enum run_kind kind;
	uint64_t bytes, marked_bytes; /* of all directories that it owns */
	bool is_longest;              /* abandoned steps that reach further than any other run of the name */
	/*
	 * Another run has the same id and a later version. This one is what a deleted branch has left: marked checkpoints from before
	 * its resume. Or it is the staged first checkpoint of the run in memory. It cannot be chosen, and is not listed, until the other
	 * one has gone.
	 */
	bool is_shadowed;
};

struct ownership {
	const struct stored_run *run; /* NULL: no run of the name owns the directory */
	size_t keeper_count;   /* of a version: how many runs keep it for a score; the newest of them owns it */
};

struct run_list {
	struct stored_run *items; /* owned; the current run, if it has a checkpoint, and then the others, newest first */
	size_t count;
	struct ownership *owners; /* owned; one for each directory of the inventory */
	uint64_t bytes;           /* of the name: also of directories that no run owns */
};

/*
 * resident: the run that is in memory under the name, or NULL. Until that has a checkpoint, the run that it has replaced is still in
 * place on disk, and already counts as archived. The result is valid until the inventory changes. -ENOMEM.
 */
int run_list_make(const struct inventory *inventory, const char *model, const struct run_identity *resident, struct run_list *ret_runs);
void run_list_finish(struct run_list *runs);

/* The archived run with that id, or the newest if the id is 0. NULL: there is none. */
const struct stored_run *run_list_find_archived(const struct run_list *runs, uint64_t id);

/* The last step that two runs have in common, or NO_STEP. runs: where to look for their lineages; NULL: one must be the
 * other's parent. */
uint64_t run_list_common_step(const struct run_list *runs, struct run_identity one, struct run_identity other);

/* Whether a run that cannot be read, or has not been yet, may keep a directory as one of its versions. */
bool run_list_may_keep(const struct stored_directory *run, const struct stored_directory *directory);

/* Whether the model is a version of another one that has runs in the inventory. Lists show only that other one. */
bool run_list_own_version(const struct inventory *inventory, const struct stored_directory *directory);

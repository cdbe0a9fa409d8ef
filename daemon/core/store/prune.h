/*
 * What `prune` deletes of the runs of a name that are not training: all but their last version, their best versions and
 * marked checkpoints. No run's manifest changes, so a crash between two deletions loses nothing else. Small versions
 * that stay lose their padding (daemon/io/store/compact.h). Loop thread only.
 */
#pragma once

#include "daemon/core/catalog/run_list.h"

struct call;
struct service;

struct prune {
	const char *name;
	const struct owner *owner; /* Only this user's runs are pruned; NULL: everybody's. */
	bool takes_snapshots;
	uint64_t bytes, snapshot_bytes; /* results: of spare checkpoints and versions, and of snapshot= files */
};

/* Fills in the results. -ENOMEM. */
int prune_measure(const struct service *service, const struct run_list *runs, struct prune *prune);

/* What the results add up to, with or without the snapshots. */
uint64_t prune_bytes(const struct prune *prune);

/* Submits the deletions of what prune_measure has found. The request waits for the last, a JOB_DELETE. -ENOMEM. */
int prune_submit(struct call *call, const struct run_list *runs, const struct prune *prune);

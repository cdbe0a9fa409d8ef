/*
 * Generations of a model on a disk in memory, for tests of what becomes of them: each is written with a serial number of
 * its own, which its manifest names and from which every byte of its files follows. So whatever is found later says
 * which one it is, and whether it is whole.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/store/job.h"
#include "daemon/io/store/place.h"

enum { DISK_FACTS = 1000 }; /* serial numbers of the same files are so far apart */

/* What a look found. */
struct found {
	int status;      /* the first failure; 0: none */
	uint64_t serial; /* 0: none was whole */
	struct generation_name name;
	int count_bad;   /* set aside on the way */
};

/* The place of the state directory: "/state" on the disk in use. */
extern const struct files_place disk_place;

/* Does any job there as the daemon does: the file_do of a fake host. */
void disk_job_run(struct store_job *job);

/* Writes a generation by FILE_CHECKPOINT. Returns the job's status, and asserts that a failure has a sentence. */
int generation_put(const char *directory, const struct generation_name *name, uint64_t serial, bool starts);

/* Writes the manifest of a generation anew by FILE_FACTS, with DISK_FACTS added to its serial number. */
int generation_facts_put(const char *directory, const struct generation_name *name, uint64_t serial);

/* Sets whether the next generations may make the state directory. At first they may. */
void generation_founds(bool founds);

/* The sentence that the latest job came back with; "": none. */
const char *generation_sentence(void);

/* Takes a generation away: work is JOB_QUARANTINE or JOB_REMOVE. */
int generation_take(enum job_kind kind, const char *directory, const struct generation_name *name);

/*
 * The newest whole generation of a model, as recovery looks for it. Asserts that what is taken is as it was written, all
 * of it. A disk without power ends it.
 */
struct found generation_look_for(const char *directory);

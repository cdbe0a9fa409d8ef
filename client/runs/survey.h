/*
 * Asks a client's daemons which versions of a run wait in a backlog (daemon/core/store/backlog.h), and joins their
 * answers: a version of a sharded run waits once every node has its shard on disk.
 *
 * A backlog ends with its connection, and an evaluation may take hours. So a thread repeats the latest request. That
 * keeps a connection over TCP open, and makes the backlog again in a daemon that has restarted or has just begun the
 * run.
 */
#pragma once

#include "client/connection/client.h"
#include "proto/format/json_member.h"

#include <pthread.h>

struct survey {
	json_t *waiting;     /* owned; ascending rows: a step, and the latest before it that may have had a version */
	json_t *abandoned;   /* owned; the due steps from which training has gone back before their turn */
	uint64_t step;       /* the newest one that all daemons have; NO_STEP: there is no run */
	uint64_t first_step; /* as asked, or lower if training has gone back since the previous survey */
	bool is_busy;        /* a version is being written, or the run is being loaded */
	bool has_trainer;
	char profile[PROFILE_NAME_BYTES_MAX + 1]; /* the run's first */
};

struct surveyor {
	struct emad_client *client; /* borrowed */
	char model[MODEL_NAME_BYTES_MAX + 1];
	uint64_t every, until, since_us;
	pid_t process; /* that has started the thread; 0: there is none */
	pthread_t thread;
	pthread_cond_t ends;
	pthread_mutex_t lock; /* guards all that follows */
	bool is_ending;
	int64_t repeat_ms;   /* when the thread sends the request again */
	uint64_t first_step; /* of the latest survey */
	json_t *answers;     /* owned; the latest one of each daemon that had the run */
	struct link *link;   /* owned; to the daemon of another job that trains the run (route.h), or NULL */
	pid_t link_pid;
};

/* Starts the thread. The members up to since_us must be set, and the others zeroed. -errno. */
int surveyor_start(struct surveyor *surveyor);

/* Tells the daemons that the evaluator is done with the steps before first_step. *survey must be zeroed or an earlier
 * one. */
int survey_take(struct surveyor *surveyor, uint64_t first_step, struct survey *survey, struct reason *reason);

void survey_finish(struct survey *survey);

/* Ends the backlog at the daemons. */
void surveyor_finish(struct surveyor *surveyor);

/*
 * Pushing to a daemon with which no memory is shared.
 *
 * The trainer's stages lie in memory of its own. A snapshot's bytes travel before its push, to a stage that the daemon has
 * reserved for it. The trainer's stage is free as soon as the push is answered.
 */
#pragma once

#include "client/push/claim.h"
#include "client/push/patches.h"

/* Claims the registration's stages at the daemon. Makes the trainer's own stages, if there are none. */
int remote_attach(struct registration *registration, int64_t deadline_ms, struct reason *reason);

struct remote_push {
	struct registration *registration;
	struct request *request; /* the push itself */
	struct offer offer;      /* the daemon's stage */
	const struct frozen *unsent;
	bool is_seed;
	uint32_t stage;  /* the trainer's stage that has the snapshot */
	enum dtype wire; /* of the values on the way; RUNS_AS_KEPT */
	int64_t until_ms;
	bool is_patient; /* the push may take longer, as long as each part gets through within the client's timeout */
	struct patches patches; /* set by remote_push; without ranges the whole snapshot is sent */
};

/* Sends the snapshot, and then its push. Sends again what did not arrive. Returns as client_call does. */
int remote_push(struct remote_push *push, struct client_answer *ret_answer, struct reason *reason);

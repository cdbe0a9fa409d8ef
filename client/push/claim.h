/*
 * Claiming a rank: registering it, attaching to its stages, and doing so again after a restart of the daemon. See registration.h.
 */
#pragma once

#include "client/push/registration.h"

/*
 * Makes sure that the claim stands, or makes a new one, which has another epoch and what the daemon told about it
 * (registration.h). STATUS_EFENCED: somebody else holds the rank now.
 */
int claim_keep(struct registration *registration, int64_t deadline_ms, struct reason *reason);

/* The same for a trainer that opens. It waits for the successor of a daemon that is shutting down. */
int claim_first(struct registration *registration, int64_t deadline_ms, struct reason *reason);

/* Whether the daemon still has the claim, as far as the trainer can tell without asking. */
bool claim_stands(const struct registration *registration);

/* For an average that is to go back, if nobody has said to which step: it goes back to before the first step that is pushed. */
int claim_rewind(struct registration *registration, uint64_t step, int64_t deadline_ms, struct reason *reason);

/* Ends the claim. */
void claim_end(struct registration *registration, bool has_finished);

/* Takes note of what the daemon has answered to a request about the registration, and returns it. */
int claim_heed(struct registration *registration, int code);

/* Sends a request about the registration, as client_ask does, and takes note of the answer. */
int claim_ask(struct registration *registration, const struct request *request, int64_t deadline_ms,
              struct client_answer *ret_answer, struct reason *reason);

/* A free stage, as the reply to `reserve` describes it. */
struct offer {
	uint32_t stage;
	uint64_t frozen;
	uint32_t dropped;
};

/* Has the daemon choose a stage of the rank that is free, and waits until there is one. STATUS_EBUSY. */
int claim_reserve(struct registration *registration, int64_t until_ms, struct offer *ret_offer, struct reason *reason);

/* Tells the daemon the ballot of emad_voters, as every new claim must. */
int claim_ballot(struct registration *registration, int64_t deadline_ms, struct reason *reason);

/* Note a step that the average may hold (its snapshot was sent), and one that it holds (the daemon has accepted it). */
void claim_average_may_hold(struct registration *registration, uint64_t step);
void claim_average_holds(struct registration *registration, uint64_t step);

/*
 * Counts the claim as fenced if its client has just registered the rank for another trainer. A daemon that has lost its
 * memory may have given that one the same epoch, and could not tell them apart.
 */
void claim_yield(struct registration *registration);

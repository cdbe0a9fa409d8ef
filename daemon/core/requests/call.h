/*
 * The handlers of the operations, and what they share. dispatch.c calls them.
 */
#pragma once

#include "daemon/core/state/call_state.h"
#include "proto/util/name.h"

/* The handlers, one for each operation: 0 when the request has been answered, CALL_WAIT, or why it fails. */
#define X(operation, name) int name##_handle(struct call *call);
OPERATIONS(X)
#undef X

/* Answers with a failure; its text where the reason has none. */
void call_fail(struct service *service, const struct exchange *exchange, int code, const struct reason *reason);

/* Answers a call with the error that its handler has returned. */
void call_refuse(const struct call *call, int code);

/* Sends a reply with status 0. attachment may be NULL. */
void call_reply(struct call *call, struct reply *reply, const struct attachment *attachment);

/* Answers with a JSON text, and frees it. -ENOMEM if it is NULL. */
int call_reply_json(struct call *call, char *json);

/* The serving model of request->model. STATUS_ENOMODEL with a sentence that lists what there is, -EACCES as rights.h. */
int call_model(struct call *call, struct model **ret_model);

bool call_is_from_trainer(const struct call *call, const struct model *model);

/* STATUS_EBUSY if the run is training, unless the request comes from that trainer's own client. */
int call_check_idle(struct call *call, const struct model *model);

/* The rank of request->rank in that model. STATUS_EARGUMENT, -EACCES as rights.h. */
int call_rank(struct call *call, struct model **ret_model, uint32_t *ret_rank);

/* As call_rank, and checks that the request's epoch holds the rank: else STATUS_EFENCED. */
int call_held_rank(struct call *call, struct model **ret_model, uint32_t *ret_rank);

/* Whether the request, which was fenced, is of a newer trainer than the one that holds the rank: that one came back first. */
bool call_is_newer(const struct call *call);

/* Says that the request's step has not come. Returns STATUS_ETIMEOUT. */
int call_step_late(struct call *call, const char *name, uint64_t newest_step);

/*
 * The dtype in which a request wants elements to travel, or RUNS_AS_KEPT. What a snapshot loses is lost for good, so that
 * the smallest are for readers alone. STATUS_EARGUMENT with those that there are.
 */
int call_wire(struct call *call, enum dtype *ret_wire);

/* ---- runs.c ------------------------------------------------------------------------------------------------------ */

/* Handles `rollback` with `aside`: restores an archived run. */
int runs_restore(struct call *call);

/* ---- attach.c ---------------------------------------------------------------------------------------------------- */

/*
 * The stages of the request's rank, for the registration that holds it; ordered where there are none. CALL_WAIT until they
 * are there.
 */
int call_stages(struct call *call, struct model **ret_model, uint32_t *ret_rank);

/* ---- view.c ------------------------------------------------------------------------------------------------------ */

/* A version that a request asks for: the newest, or that of a step. */
struct version {
	struct model *model;
	uint32_t slot;
	uint32_t profile; /* in the slot's geometry */
};

/* Finds the version that a request asks for. CALL_WAIT until it is there. */
int call_version(struct call *call, struct version *ret_version);

/*
 * The index of the profile that the request names, the first when it names none. STATUS_ENOPROFILE with a sentence that
 * lists what there is, STATUS_ENAME.
 */
int call_profile(struct call *call, const struct model *model, const struct geometry *geometry, uint32_t *ret_index);

/* ---- profiles.c -------------------------------------------------------------------------------------------------- */

/* Parses a list of profiles. STATUS_EPROFILE: there is none, or two have one name; else as profile_parse. */
int profiles_parse(const struct text_list *list, struct profile *ret_profiles, uint32_t *ret_count,
                   struct reason *reason);

/* 0 when the model averages by these profiles; CALL_WAIT until it does; or a failure. */
int profiles_want(struct call *call, struct model *model, const struct profile *profiles, uint32_t profile_count);

/*
 * Voting, for earlier releases of the library: who must agree before a version is published, what the daemon itself says of a
 * step, and the votes. Trainers of today say only `voters` with 0: others average other parts of the model.
 *
 * - With `voters` above 0, each finished update waits for the votes on its step, unseen by readers. When all have agreed it is
 *   published. One refusal drops it (`incomplete`), or, where the `refusal` is empty, lets it give way to a newer one (`coalesced`).
 *   Seeds need no vote, and an update whose trainers have all gone waits for none.
 * - `verdict` is answered when this daemon has averaged the step of that `rank` (`read`) or has refused it. With
 *   `nonfinite=skip-tensor`, `left_out` of `show` names the tensors that it leaves out. The body of a `vote` names those that others
 *   leave out, with a NUL behind each: they keep their old average here, too.
 * - A voter may vote before the daemon has come to the step. The votes on the latest two steps of each voter count.
 * - The next `register` of any rank ends the ballot. `verdict` and `vote` with another ballot are fenced, and so they are before the first
 *   `voters`: the trainer tries again.
 * - A trainer whose weights live in the stage itself is the only voter, and its ballot is its `client`. It pushes with `wait` and the
 *   ballot, which is answered as `verdict` is, with the `instance`, and agrees if nobody has changed the weights meanwhile.
 * - Votes end with the daemon's process. The next daemon averages the same snapshots again and wants a new vote. A vote with an `instance`
 *   is for that process alone; another one answers `revoked`. A daemon that ends waits up to a second for votes.
 */
#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/model.h"
#include "daemon/core/requests/call.h"

int voters_handle(struct call *call)
{
	const struct request *request = call->request;
	struct reply reply = { 0 };
	struct model *model;
	uint32_t rank;
	int code = call_held_rank(call, &model, &rank);

	if (!code && request->voters > WORLD_MAX)
		code = reason_set(&call->reason, STATUS_ELIMIT, "%" PRIu64 " voters: at most %d", request->voters, WORLD_MAX);
	if (code)
		return code;
	if (request->ballot != model->facts.ballot || request->voters != model->facts.voters) {
		votes_clear(&model->votes);
		facts_ballot(&model->facts, request->ballot, (uint32_t)request->voters);
		saved_state_change(model);
		service_mark_changed(call->service, model);
	}
	call_reply(call, &reply, NULL);
	return 0;
}

/* The model of the request, if it is the one that its ballot is about. */
static int ballot_model(struct call *call, struct model **ret_model)
{
	int code = call_model(call, ret_model);

	if (code || facts_are_voted_on(&(*ret_model)->facts, call->request->ballot))
		return code;
	return reason_set(&call->reason, STATUS_EFENCED, "'%s' is not voted on in this ballot: its trainers have not opened it yet, or "
	                  "have registered again", (*ret_model)->name);
}

/* Whether all ranks have come to a step, and nothing of it waits any more. */
static bool step_is_decided(const struct model *model, uint64_t step)
{
	struct answer answer;

	if (model->facts.has_step && step <= model->facts.step)
		return true;
	for (uint32_t r = 0; r < model->world; r++)
		if (!rank_has_reached(&model->segments.records[r], step) ||
		    (rank_step_answer(&model->segments.records[r], step, &answer) && answer.outcome == OUTCOME_ACCEPTED))
			return false;
	return true;
}

int verdict_handle(struct call *call)
{
	const struct request *request = call->request;
	struct answer answer = { .step = request->step, .outcome = OUTCOME_STALE };
	struct reply reply = { 0 };
	struct model *model;
	uint32_t rank;
	int code = ballot_model(call, &model);

	if (!code)
		code = call_rank(call, &model, &rank);
	if (code)
		return code;
	if (update_awaits_votes(model, request->step)) {
		answer.outcome = OUTCOME_READ;
	} else if (!step_is_decided(model, request->step)) {
		call->waits = model;
		return CALL_WAIT;
	} else {
		(void)rank_step_answer(&model->segments.records[rank], request->step, &answer);
	}
	reply_set(&reply, outcome, text_of(outcome_name(answer.outcome)));
	reply_set(&reply, step, answer.step);
	reply_set(&reply, instance, call->service->instance);
	if (outcome_refuses(answer.outcome))
		reply_set(&reply, refusal, text_of(model->ranks[rank].trainer.refusal.text));
	else if (answer.outcome == OUTCOME_READ && model->update.apply.kept)
		reply_set(&reply, refusal, text_of(model->update.keeping.text));
	call_reply(call, &reply, NULL);
	return 0;
}

/* The tensors that the body names, NUL behind each, as votes.h has them; NULL: none. */
static int left_out_read(struct call *call, const struct model *model, bool **ret_left_out)
{
	const char *name = (const char *)call->body, *end = name + call->body_bytes;
	bool *left_out;

	*ret_left_out = NULL;
	if (call->body_bytes == 0)
		return 0;
	if (end[-1] != '\0')
		return reason_set(&call->reason, STATUS_EARGUMENT, "the last name of a tensor has no end");
	left_out = calloc(model->manifest->tensor_count, sizeof left_out[0]);
	if (!left_out)
		return -ENOMEM;
	for (; name < end; name += strlen(name) + 1) {
		int64_t tensor = manifest_find(model->manifest, name);

		if (tensor < 0) {
			free(left_out);
			return reason_set(&call->reason, STATUS_EMANIFEST, "'%s' has no tensor '%.200s'", model->name, name);
		}
		left_out[tensor] = true;
	}
	*ret_left_out = left_out;
	return 0;
}

/* Counts the vote of a request that has just come. */
static int vote_take(struct call *call, struct model *model)
{
	const struct request *request = call->request;
	struct reason refusal;
	bool *left_out;
	int code;

	if (request->voter >= model->facts.voters)
		return reason_set(&call->reason, STATUS_EARGUMENT, "voter %" PRIu64 " is not below the %" PRIu32 " voters of '%s'",
		                  request->voter, model->facts.voters, model->name);
	if (request->present & REQUEST_HAS(instance) && request->instance != call->service->instance)
		return reason_set(&call->reason, STATUS_EREVOKED, "the vote is on what a daemon has read that is no longer there");
	code = left_out_read(call, model, &left_out);
	if (code)
		return code;
	if (request->present & REQUEST_HAS(refusal))
		reason_set(&refusal, STATUS_EREFUSED, "%.*s", (int)request->refusal.count, request->refusal.bytes);
	service_mark_changed(call->service, model);
	return votes_cast(&model->votes, model->facts.voters, (uint32_t)request->voter, request->step,
	                  request->present & REQUEST_HAS(refusal) ? &refusal : NULL, left_out);
}

int vote_handle(struct call *call)
{
	const struct request *request = call->request;
	struct reply reply = { 0 };
	struct model *model;
	int code = ballot_model(call, &model);

	if (!code && !call->retried)
		code = vote_take(call, model);
	if (code)
		return code;
	if (request->present & REQUEST_HAS(wait) && request->wait && !step_is_decided(model, request->step)) {
		call->waits = model;
		return CALL_WAIT;
	}
	call_reply(call, &reply, NULL);
	return 0;
}

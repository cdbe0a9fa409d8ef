/*
 * Whether the weights with which a training begins are a snapshot that the average has taken. All ranks hear the same, however the
 * average goes on meanwhile.
 */
#include "daemon/core/model/model.h"
#include "daemon/core/requests/call.h"

#include <inttypes.h>

#include "daemon/core/model/update/seen.h"

/* Notes the weights with which a rank begins. If the ranks had an answer for other weights, all of them must ask again. */
static void ask(struct model *model, uint32_t rank, uint64_t weights)
{
	const struct recognition *mine = &model->ranks[rank].trainer.recognition;

	if (mine->is_asked && mine->weights == weights)
		return;
	for (uint32_t r = 0; r < model->world; r++)
		if (model->ranks[r].trainer.recognition.is_answered)
			trainer_ask(&model->ranks[r].trainer, NULL);
	trainer_ask(&model->ranks[rank].trainer, &weights);
}

int recognize_handle(struct call *call)
{
	struct reply reply = { 0 };
	const struct recognition *mine;
	enum seen_result result;
	uint64_t sum = 0, step = 0;
	struct model *model;
	uint32_t rank;
	int code = call_held_rank(call, &model, &rank);

	if (code)
		return code;
	if (!call->retried)
		ask(model, rank, call->request->weights);
	mine = &model->ranks[rank].trainer.recognition;
	for (uint32_t r = 0; r < model->world && !mine->is_answered; r++) {
		const struct recognition *other = &model->ranks[r].trainer.recognition;

		if (!other->is_asked && call->expired)
			return reason_set(&call->reason, STATUS_ETIMEOUT,
					  "rank %" PRIu32 " of '%s' has not reported its initial weights in time: "
					  "check that every rank creates the EMA",
			                  r, model->name);
		if (!other->is_asked) {
			call->waits = model;
			return CALL_WAIT;
		}
		sum += other->weights;
	}
	if (!mine->is_answered) {
		result = seen_find(model->segments.seen, model->facts.step, sum, &step);
		if (result == SEEN_NOT && reads_find_lost(model, sum, &step))
			result = SEEN_EARLIER;
		for (uint32_t r = 0; r < model->world; r++)
			trainer_recognize(&model->ranks[r].trainer, result, step);
		service_mark_changed(call->service, model);
	}
	reply_set(&reply, recognized, text_of(seen_result_name(mine->result)));
	reply_set(&reply, step, mine->step);
	reply_set(&reply, last_step, model->facts.step);
	call_reply(call, &reply, NULL);
	return 0;
}

/*
 * Attaching: a trainer on this host gets the memory of its rank's stages; one elsewhere claims them (remote_push.c).
 */
#include <errno.h>
#include <inttypes.h>

#include "daemon/core/lifecycle/admit.h"
#include "daemon/core/lifecycle/growth_orders.h"
#include "daemon/core/model/memory/growth.h"
#include "daemon/core/model/memory/segments.h"
#include "daemon/core/model/model.h"
#include "daemon/core/requests/call.h"

/* Whether a trainer may be handed a stage to write into. */
static int attach_check(struct call *call)
{
	const struct service_facts *facts = &call->service->facts;
	const struct peer *peer = &call->exchange->peer;

	if (!facts->segments_dir || !facts->segments_dir[0] || peer->uid == facts->uid || peer->uid == 0)
		return 0;
	return reason_set(&call->reason, -EACCES,
	                  "this trainer (uid %" PRId64 ") must run as the daemon's user (uid %" PRId64 "), because "
	                  "the daemon keeps its shared memory in '%.160s' (segments-dir). To serve other users, run "
	                  "the daemon as a systemd service without segments-dir",
	                  peer->uid, facts->uid, facts->segments_dir);
}

/*
 * How many of its stages a trainer gets at once. A trainer that names a stage gets those up to that one, and asks for more by `reserve`.
 * All others get all, and so does a trainer whose snapshots give way to newer ones instead of waiting.
 */
static uint32_t first_stage_count(const struct call *call, const struct model *model)
{
	const struct request *request = call->request;

	if (!model->grows || model->facts.coalesces)
		return model->stage_count;
	return request->present & REQUEST_HAS(stage) && request->stage < model->stage_count ? (uint32_t)request->stage + 1
	                                                                                   : model->stage_count;
}

static int stages_order(struct call *call, struct model *model, uint32_t rank)
{
	bool is_late;
	uint32_t first_count = growth_stages_admit(call->service, model, rank, first_stage_count(call, model), &is_late);
	struct segment_order *order;
	int code = segments_order_stage(model, rank, first_count, &order, &call->reason);

	if (code) {
		model->ranks[rank].growth.more_bytes = 0;
		return code;
	}
	/* If the average goes on, nobody has looked yet whether this training has room beside it. */
	if (call->exchange->peer.uid == call->service->facts.uid)
		order->first_step_bytes = trainer_first_step(&model->ranks[rank].trainer);
	service_order_take(call->service, order, is_late);
	return CALL_WAIT;
}

int call_stages(struct call *call, struct model **ret_model, uint32_t *ret_rank)
{
	struct model *model;
	struct rank *rank;
	uint32_t index;
	int code = call_held_rank(call, &model, &index);

	if (code)
		return code;
	rank = &model->ranks[index];
	*ret_model = model;
	*ret_rank = index;
	if (rank->stages.memory.base)
		return 0;
	call->waits = model;
	if (rank->stages.ordered)
		return CALL_WAIT;
	return stages_order(call, model, index);
}

int attach_handle(struct call *call)
{
	struct model *model;
	struct reply reply = { 0 };
	struct attachment attachment = { 0 };
	struct rank *rank;
	uint32_t index;
	int code = attach_check(call);

	if (!code)
		code = call_stages(call, &model, &index);
	if (code < 0)
		return code;
	rank = &model->ranks[index];
	trainer_attach(&rank->trainer, call->exchange->peer.id, false);
	if (code == CALL_WAIT)
		return CALL_WAIT;
	attachment.fd = rank->stages.memory.fd;
	reply_set(&reply, segment_bytes, rank->stages.memory.bytes);
	reply_set(&reply, stage_count, model->stage_count);
	reply_set(&reply, segment, ((struct segment_header *)rank->stages.memory.base)->segment);
	call_reply(call, &reply, &attachment);
	return 0;
}

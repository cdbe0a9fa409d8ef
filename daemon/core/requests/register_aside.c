/*
 * Has the newest version written, and gives what goes on an identity of its own. See register_aside.h.
 */
#include "daemon/core/requests/register_aside.h"

#include <inttypes.h>

#include "daemon/core/catalog/average_id.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/model/model.h"
#include "daemon/core/requests/call.h"
#include "daemon/core/store/checkpoint.h"

static void tell_lost(struct call *call, const struct model *model, const char *why)
{
	const struct slot_header *newest = versions_newest(&model->versions);

	service_event(call->service, EVENT_WARNING, model->name, 0,
	              "%s: a new run starts, and the average of step %" PRIu64 " was not archived: %s", model->name, newest->step,
	              why);
}

bool aside_waits(struct call *call, struct model *model)
{
	const struct checkpoint *checkpoint = &model->checkpoint;
	const struct slot_header *newest = versions_newest(&model->versions);

	if (!newest || (checkpoint->owns && checkpoint->version >= newest->version))
		return false;
	if (!checkpoint_possible(call->service)) {
		tell_lost(call, model, "this daemon has no directory for checkpoints");
		return false;
	}
	if (!call->awaited)
		call->awaited = ++call->service->asks;
	if (checkpoint->asked < call->awaited) {
		on_disk_ask(model, call->awaited);
		checkpoint_settle(call->service, call->now, model);
	}
	call->waits = model;
	if (checkpoint->answered < call->awaited && !checkpoint_lacks_version(model) && !call->expired)
		return true;
	if (checkpoint->answered < call->awaited || checkpoint->answer != 0)
		tell_lost(call, model, checkpoint->error.text[0] ? checkpoint->error.text : "it cannot be written now");
	return false;
}

void aside_part(struct call *call, struct model *model)
{
	struct model_facts *facts = &model->facts;

	if (!model->checkpoint.owns)
		return;
	facts_part(facts, average_id_new(&call->service->host, average_id_digest(facts->average_id)));
	on_disk_part(model);
	saved_state_change(model);
	checkpoint_hasten(call->service, model);
}

/*
 * A training waits for the name of another one, whose trainers hear of it.
 */
#include <inttypes.h>

#include "daemon/core/model/model.h"
#include "daemon/core/requests/call.h"

enum { ASKER_BYTES_MAX = 100 };

int name_ask_handle(struct call *call)
{
	const struct text asker = call->request->asker;
	struct reply reply = { 0 };
	struct reason asked;
	struct model *model;
	uint32_t rank;
	int code = call_rank(call, &model, &rank);

	if (code)
		return code;
	reason_set(&asked, 0,
	           "another job (process %.*s) wants to use this name, and will fail unless this job exits within "
	           "%" PRIu64 " s: give each job its own name=",
	           (int)(asker.count < ASKER_BYTES_MAX ? asker.count : ASKER_BYTES_MAX), asker.bytes, call->request->timeout_ms / 1000);
	trainer_be_asked(&model->ranks[rank].trainer, &asked);
	call_reply(call, &reply, NULL);
	return 0;
}

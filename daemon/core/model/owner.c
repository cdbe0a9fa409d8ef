/*
 * Adding up what each user has. See owner.h.
 */
#include "daemon/core/model/owner.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/config/tokens.h"
#include "daemon/core/model/model.h"
#include "daemon/core/service/service_state.h"

struct owner owner_of_peer(const struct service *service, const struct peer *peer)
{
	const struct tokens *tokens = service->settings.tokens;
	const struct token *token = peer->remote && peer->name[0] && tokens ? tokens_find(tokens, peer->name) : NULL;
	struct owner owner = { .uid = token ? token->uid : peer->uid };

	if (peer->remote && owner.uid == OWNER_UNKNOWN)
		strcpy(owner.token, peer->name);
	return owner;
}

bool owner_equal(const struct owner *a, const struct owner *b)
{
	return a->uid == b->uid && strcmp(a->token, b->token) == 0;
}

bool owner_is_known(const struct owner *owner)
{
	return owner->uid != OWNER_UNKNOWN || owner->token[0];
}

void owner_text(const struct owner *owner, char text[OWNER_TEXT_BYTES])
{
	if (owner->uid >= 0)
		snprintf(text, OWNER_TEXT_BYTES, "uid %" PRId64, owner->uid);
	else if (owner->token[0])
		snprintf(text, OWNER_TEXT_BYTES, "token '%s'", owner->token);
	else
		snprintf(text, OWNER_TEXT_BYTES, "those whose user is not known");
}

const struct owner *owner_of_memory(const struct model *model)
{
	return model->profile_change.geometry ? &model->profile_change.memory_owner : &model->facts.memory_owner;
}

static int sum_compare(const void *a, const void *b)
{
	const struct owner_sum *first = a, *second = b;

	return first->owner.uid != second->owner.uid ? (first->owner.uid > second->owner.uid ? 1 : -1)
	                                             : strcmp(first->owner.token, second->owner.token);
}

struct owner_sum *owner_sums(const struct service *service, uint32_t *ret_count)
{
	struct owner_sum *sums;
	uint32_t count = 0, used = 0;

	*ret_count = 0;
	for (const struct model *model = service->models; model; model = model->next)
		count += 2;
	sums = count > 0 ? calloc(count, sizeof *sums) : NULL;
	if (!sums)
		return NULL;
	count = 0;
	for (const struct model *model = service->models; model; model = model->next) {
		sums[count++] = (struct owner_sum){ model->facts.owner, model_is_listed(model), 0 };
		sums[count++] = (struct owner_sum){ *owner_of_memory(model), 0, model_bytes_held(model) };
	}
	qsort(sums, count, sizeof *sums, sum_compare);
	for (uint32_t i = 0; i < count; i++) {
		if (used == 0 || !owner_equal(&sums[used - 1].owner, &sums[i].owner)) {
			sums[used++] = sums[i];
			continue;
		}
		sums[used - 1].model_count += sums[i].model_count;
		sums[used - 1].memory_bytes += sums[i].memory_bytes;
	}
	*ret_count = used;
	return sums;
}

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

/* For whom a model's memory counts: while slots for other profiles are being made, for the owner who wants them. */
static const struct owner *memory_owner(const struct model *model)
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
		sums[count++] = (struct owner_sum){ *memory_owner(model), 0, model_bytes_held(model) };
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

int owner_memory_check(const struct service *service, const struct model *model, const struct model *replaced,
                       struct reason *reason)
{
	uint64_t most = service->settings.owner_memory_bytes_max, needed = model_bytes_held(model), used = 0;
	char owner[OWNER_TEXT_BYTES];

	/* A model from before a restart stays, as all models do when the limit is lowered. */
	if (most == 0 || model->recovers)
		return 0;
	for (const struct model *other = service->models; other; other = other->next)
		if (other != model && owner_equal(memory_owner(other), memory_owner(model)) && (other != replaced || other->removed))
			used += model_bytes_held(other);
	if (needed <= most && used <= most - needed)
		return 0;
	owner_text(memory_owner(model), owner);
	return reason_set(reason, STATUS_EMEMORY,
	                  "model '%s' needs %" PRIu64 " bytes, but %" PRIu64 " of %" PRIu64
	                  " (memory-max-per-user) are left to %s: remove one of that user's models with 'emactl remove "
	                  "MODEL', or have memory-max-per-user raised",
	                  model->name, needed, most > used ? most - used : 0, most, owner);
}

int owner_count_check(const struct service *service, const struct model *model, const struct model *replaced,
                      struct reason *reason)
{
	uint64_t most = service->settings.owner_model_count_max, count = 0;
	char owner[OWNER_TEXT_BYTES];

	if (most == 0 || model->recovers)
		return 0;
	for (const struct model *other = service->models; other; other = other->next)
		count += other != replaced && owner_equal(&other->facts.owner, &model->facts.owner) && model_is_listed(other);
	if (count < most)
		return 0;
	owner_text(&model->facts.owner, owner);
	return reason_set(reason, STATUS_ELIMIT,
	                  "%" PRIu64 " models of %s are the limit of %" PRIu64 " (models-max-per-user): remove one of them with "
	                  "'emactl remove MODEL', or have models-max-per-user raised",
	                  count, owner, most);
}

void owner_warn(const struct service *service)
{
	uint64_t bytes_max = service->settings.owner_memory_bytes_max;
	uint64_t count_max = service->settings.owner_model_count_max;
	char owner[OWNER_TEXT_BYTES];
	struct owner_sum *sums;
	uint32_t count;

	if (bytes_max == 0 && count_max == 0)
		return;
	sums = owner_sums(service, &count);
	for (uint32_t i = 0; i < count; i++) {
		const struct owner_sum *sum = &sums[i];

		owner_text(&sum->owner, owner);
		if (bytes_max > 0 && sum->memory_bytes > bytes_max)
			service_event(service, EVENT_WARNING, NULL, 0, "memory-max-per-user is %" PRIu64 " bytes now, and the "
			              "models of %s use %" PRIu64 ": they stay, and new ones are refused until 'emactl remove' "
			              "has made room", bytes_max, owner, sum->memory_bytes);
		if (count_max > 0 && sum->model_count > count_max)
			service_event(service, EVENT_WARNING, NULL, 0, "models-max-per-user is %" PRIu64 " now, and there are %"
			              PRIu64 " of %s: they stay, and new ones are refused until 'emactl remove' has made room",
			              count_max, sum->model_count, owner);
	}
	free(sums);
}

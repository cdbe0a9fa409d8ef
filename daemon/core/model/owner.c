/*
 * See owner.h.
 */
#include "daemon/core/model/owner.h"

#include <inttypes.h>
#include <stdio.h>
#include <string.h>

#include "daemon/core/config/tokens.h"
#include "daemon/core/model/model.h"

struct owner owner_of_peer(const struct settings *settings, const struct peer *peer)
{
	const struct tokens *tokens = settings->tokens;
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
		snprintf(text, OWNER_TEXT_BYTES, "unidentified users");
}

const struct owner *owner_of_memory(const struct model *model)
{
	return model->profile_change.geometry ? &model->profile_change.memory_owner : &model->facts.memory_owner;
}

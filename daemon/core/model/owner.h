/*
 * Owners: whose the models and registrations are, and what each of them may have at once.
 *
 * An owner is a user of this host. A remote peer is the user that its token names, and the token itself where it names
 * none. Those of whom neither is known (tcp without a token, and models made by an emad that did not write it down) are
 * one owner together.
 *
 * A model belongs to the owner who registered it first, also after a restart, and also when somebody else changes its tensors
 * or profiles. Its memory counts for the owner of the registration that made the daemon take it. Nobody is exempt.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "daemon/core/peer.h"
#include "proto/wire/status.h"

struct model;
struct settings;

enum { OWNER_UNKNOWN = -1, OWNER_TEXT_BYTES = 48 };

struct owner {
	int64_t uid; /* OWNER_UNKNOWN */
	char token[PEER_NAME_BYTES_MAX + 1]; /* name of a token that stands for no user; "": there is none */
};

struct owner owner_of_peer(const struct settings *settings, const struct peer *peer);

/* For whom a model's memory counts: while slots for other profiles are being made, for the owner who wants them. */
const struct owner *owner_of_memory(const struct model *model);

bool owner_is_known(const struct owner *owner);
bool owner_equal(const struct owner *a, const struct owner *b);

/* "uid 1000", "token 'trainer'" */
void owner_text(const struct owner *owner, char text[OWNER_TEXT_BYTES]);

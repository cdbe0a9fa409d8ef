/*
 * Viewers: whose runs a peer may know of. Reports and messages take one, and leave out all other runs.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/model/owner.h"
#include "proto/wire/message.h"

struct viewer {
	bool sees_all;
	bool sees_unowned; /* the runs without a known owner, which belong to all who may use the daemon's sockets */
	struct owner owner;
};

extern const struct viewer VIEWER_OF_ALL;

/* The runs that a peer reaches with the requests of a class. */
struct viewer viewer_of_peer(const struct settings *settings, const struct peer *peer, enum access access);

bool viewer_sees(const struct viewer *viewer, const struct owner *owner);

/* Whether the viewer's lists have a model that is in memory. */
bool viewer_lists(const struct viewer *viewer, const struct model *model);

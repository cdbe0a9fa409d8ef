/*
 * See viewer.h.
 */
#include "daemon/core/model/viewer.h"

#include "daemon/core/config/access.h"
#include "daemon/core/model/model.h"

const struct viewer VIEWER_OF_ALL = {.sees_all = true};

struct viewer viewer_of_peer(const struct settings *settings, const struct peer *peer, enum access access)
{
	return (struct viewer){
		.sees_all = !(peer->refused & (ACCESS_OWN_ONLY(access) | UINT32_C(1) << access)),
		/* Every account on the host can connect to HTTP, whatever socket-mode= says. */
		.sees_unowned = peer->id < PEER_DOWNLOAD_FIRST,
		.owner = owner_of_peer(settings, peer),
	};
}

bool viewer_sees(const struct viewer *viewer, const struct owner *owner)
{
	return viewer->sees_all || (owner_is_known(owner) ? owner_equal(&viewer->owner, owner) : viewer->sees_unowned);
}

bool viewer_lists(const struct viewer *viewer, const struct model *model)
{
	return model_is_listed(model) && viewer_sees(viewer, &model->facts.owner);
}

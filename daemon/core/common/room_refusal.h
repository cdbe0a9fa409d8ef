/*
 * Why a write to the state directory was not begun. See daemon/core/store/room.h.
 */
#pragma once

enum room_refusal {
	ROOM_NOT_REFUSED,
	ROOM_RESERVED,   /* it would not have left the reserve free */
	ROOM_FULL,       /* it would not have fitted */
	ROOM_OVER_LIMIT, /* it would have exceeded disk-max-per-user */
};

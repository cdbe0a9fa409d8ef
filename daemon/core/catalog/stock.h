/*
 * What lies on disk of all models, and how much of it stays. The disk is looked at when somebody asks for a list, and now and then
 * besides, because what emad writes by itself must not fill it:
 *
 *     unnamed-max, unnamed-age   averages that nobody has named, and those that were set aside
 *     ended-max, ended-age       all averages without a trainer; unnamed ones go first. 0 by default: named ones stay
 *
 * The oldest go first, and the newest only by its age. Models in memory stay, and so do checkpoints that somebody has marked. The log
 * says what has gone, and why.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "daemon/core/config/settings.h"
#include "daemon/core/store/listing.h"

struct file_order;
struct instant;
struct service;

/* How much a model takes on disk, with the versions that are there for its scores. */
struct stock_sum {
	bool is_there;
	uint64_t bytes;       /* everything, also what was set aside */
	uint64_t aside_bytes;
	uint64_t aside_s;     /* when the newest of that was set aside, seconds since 1970; 0: nothing was */
};

struct stock_sum stock_sum(const struct service *service, const char *model);

/* The directory of what was set aside last of a model, or NULL. */
const struct listed_directory *stock_aside(const struct service *service, const char *model);

/* Whether it is known what is on disk; else the disk is looked at, and requests that wait for it are handled again then. */
bool stock_is_known(struct service *service, const struct instant *now);

/* The files of a model are gone: nothing of it counts, as far as is known until the next look. */
void stock_forget(struct service *service, const char *model);

/* Files have come to the disk, or gone: it is to be looked at again. */
void stock_outdate(struct service *service, const struct instant *now);

/* The host has looked at the disk, or failed to. Takes the order's list of directories. */
void stock_listed(struct service *service, const struct instant *now, struct file_order *order);

uint64_t stock_due_ms(const struct service *service);
void stock_tick(struct service *service, const struct instant *now);
void stock_finish(struct service *service);

/* The setting because of which a directory is removed. */
enum stock_limit { STOCK_STAYS, STOCK_UNNAMED_MAX, STOCK_UNNAMED_AGE, STOCK_ENDED_MAX, STOCK_ENDED_AGE };

/* Says of each directory whether it goes. is_used: models that are in memory, or about to come there. */
void stock_choose(const struct listed_directory *items, size_t count, const bool *is_used, const struct settings *settings,
                  uint64_t wall_us, enum stock_limit *ret_limits);

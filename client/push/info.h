/*
 * What emad_trainer_info and emad_trainer_warning tell: read by any thread, also while a push is under way.
 */
#pragma once

#include <pthread.h>

#include "client/emad.h"
#include "client/push/registration.h"

struct info {
	pthread_mutex_t lock;
	struct emad_trainer_info facts; /* guarded by lock */
	uint64_t run;                   /* guarded by lock; the average_id of the latest claim */
	char warning[256];              /* guarded by lock; the daemon's latest since the latest registration */
};

/* Notes the facts of a new claim. is_again: the daemon had lost the claim before. */
void info_claimed(struct info *info, const struct registration *registration, bool is_again);

/* Notes what the daemon warns of in its answer to a push. */
void info_warning(struct info *info, struct text warning);

/* Adds to the report of the latest claim. */
__attribute__((format(printf, 2, 3))) void info_report(struct info *info, const char *format, ...);

/* Count a push that the daemon, as far as is known, never heard of; one that was not sent, because no stage was free. */
void info_lost(struct info *info);
void info_skipped(struct info *info);

/* Notes how many snapshots gave way to newer ones, as the daemon's latest answer says. */
void info_coalesced(struct info *info, uint64_t count);

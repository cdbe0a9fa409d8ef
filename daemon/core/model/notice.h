/*
 * What a registration has archived or deleted, kept until the trainer of rank 0 receives it.
 */
#pragma once

#include <stdint.h>

struct notice {
	char report[400];  /* what can be restored; "": nothing */
	char warning[400]; /* what is lost */
	uint64_t epoch;    /* of the registration that hears it; 0: the next */
};

enum notice_kind { NOTICE_ARCHIVED, NOTICE_LOST };

void notice_add(struct notice *notice, enum notice_kind kind, const char *format, ...)
	__attribute__((format(printf, 3, 4)));

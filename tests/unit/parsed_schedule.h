/*
 * Makes a schedule from its text. If the text is refused, the test fails with the parser's sentence.
 */
#pragma once

#include <check.h>

#include "proto/schedule/schedule.h"

static inline struct schedule parsed(const char *specification)
{
	struct schedule schedule;
	struct reason reason = {""};

	ck_assert_msg(schedule_parse(specification, &schedule, &reason) == 0, "%s: %s", specification, reason.text);
	return schedule;
}

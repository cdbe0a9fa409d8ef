/*
 * Trainers of a service that dies, and of the one that adopts its memory: for each test of a file.
 */
#pragma once

#include "daemon/core/catalog/limits.h"
#include "tests/unit/one_service.h"
#include "tests/unit/push.h"
#include "tests/unit/random_model.h"

#include <check.h>
#include <string.h>

#include "daemon/core/model/ranks/seal.h"
#include "daemon/core/model/memory/saved_state.h"
#include "daemon/core/requests/call.h"

enum { TRAINERS = 4 };

static struct fake_trainer trainers[TRAINERS];
static uint32_t trainer_count;

static inline void setup(void)
{
	fake_host_init(&host);
	host.settings.slot_count = 4;
	host.settings.stage_count = 3;
	fake_host_start(&host);
	trainer_count = 0;
}

/* A trainer of "net" whose average moves half of the way to each snapshot. */
static inline struct fake_trainer *trainer_make(uint32_t rank, uint32_t world)
{
	struct fake_trainer *trainer = &trainers[trainer_count++];

	ck_assert_uint_le(trainer_count, TRAINERS);
	fake_trainer_init(trainer, &host, "net", fake_manifest(rank, world));
	trainer->rank = rank;
	trainer->world = world;
	trainer->profiles[0] = "ema=constant:decay=0.5";
	return trainer;
}

static inline struct fake_trainer *trainer_joined(void)
{
	struct fake_trainer *trainer = trainer_make(0, 1);

	fake_trainer_join(trainer);
	return trainer;
}

static inline uint64_t ask(struct fake_trainer *trainer, uint64_t step, uint32_t stage, float value)
{
	fake_trainer_fill(trainer, stage, value);
	return fake_trainer_push(trainer, step, stage, false);
}

/* Pushes, and checks that the service accepts it. The update follows at once only if the host is prompt. */
static inline void accepted(struct fake_trainer *trainer, uint64_t step, uint32_t stage, float value)
{
	ck_assert_str_eq(fake_host_expect(&host, ask(trainer, step, stage, value), 0)->outcome, "accepted");
}

/* Repeats the push that was sent `before` sequence numbers before the latest. Returns its outcome. */
static inline const char *again(struct fake_trainer *trainer, uint64_t step, uint32_t stage, uint64_t before)
{
	uint64_t sequence = trainer->sequence;
	const struct fake_reply *answer;

	trainer->sequence -= before + 1;
	answer = fake_host_expect(&host, fake_trainer_push(trainer, step, stage, false), 0);
	trainer->sequence = sequence;
	return answer->outcome;
}

static inline void holds(const char *profile, float value)
{
	ck_assert_float_eq(fake_average(&host, "net", profile), value);
}

/* The daemon dies, and another one adopts its memory: all of it, without a complaint. */
static inline void die(void)
{
	uint64_t bytes = service_memory_bytes(host.service), complaints = host.complaint_count;

	ck_assert_int_eq(fake_host_crash(&host), 0);
	ck_assert_msg(host.complaint_count == complaints, "%s", host.event);
	ck_assert_uint_eq(counters()->models_abandoned, 0);
	ck_assert_uint_eq(service_memory_bytes(host.service), bytes);
}

/* The daemon dies while a change is under way, so that the next one may adopt less memory than there was. */
static inline void die_while_changing(void)
{
	uint64_t complaints = host.complaint_count;

	host.prompt = true;
	ck_assert_int_eq(fake_host_crash(&host), 0);
	ck_assert_msg(host.complaint_count == complaints, "%s", host.event);
	ck_assert_uint_eq(counters()->models_abandoned, 0);
}

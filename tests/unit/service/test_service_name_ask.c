/*
 * A training waits for the name of another one: who hears of it, and how often.
 */
#include "tests/unit/one_model.h"

#include "tests/run_suite.h"

#include <check.h>

enum { WAITING_PEER = 700 };

static void asks(const char *asker)
{
	struct request request = { .operation = OP_NAME_ASK };

	request_set(&request, model, text_of("net"));
	request_set(&request, rank, 0);
	request_set(&request, asker, text_of(asker));
	request_set(&request, timeout_ms, 30000);
	fake_host_expect(&host, fake_host_ask(&host, WAITING_PEER, &request, NULL, 0), 0);
}

/* Pushes a step, and checks what the answer warns of; NULL: of nothing. */
static void hears(struct fake_trainer *trainer, uint64_t step, const char *warning)
{
	const struct fake_reply *answer = push(trainer, step, 1, step == 1 ? "started" : "applied");

	if (warning)
		ck_assert_msg(text_equal(answer->reply.warning, warning), "%.*s", (int)answer->reply.warning.count, answer->reply.warning.bytes);
	else
		ck_assert(!(answer->reply.present & REPLY_HAS(warning)));
}

START_TEST(a_trainer_hears_once_of_the_first_that_asks_for_its_name)
{
	struct fake_trainer trainer = trainer_of(0, 1);

	fake_trainer_join(&trainer);
	hears(&trainer, 1, NULL);
	asks("4711 on gpu1");
	asks("4712 on gpu2");
	hears(&trainer, 2,
	      "another job (process 4711 on gpu1) wants to use this name, and will fail unless this job exits "
	      "within 30 s: give each job its own name=");
	asks("4713 on gpu3");
	hears(&trainer, 3, NULL);
}
END_TEST

int main(void)
{
	TCase *names = tcase_create("names");

	tcase_add_checked_fixture(names, host_begin, host_end);
	tcase_add_test(names, a_trainer_hears_once_of_the_first_that_asks_for_its_name);
	return run_suite(suite_of(names));
}

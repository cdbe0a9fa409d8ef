/*
 * The limit on open files: raised as far as it may be, and shared between models and connections.
 */
#include "daemon/io/descriptors.h"
#include "tests/run_suite.h"

#include <check.h>
#include <string.h>
#include <sys/resource.h>

static const struct config_host host = { .processor_count = 4, .memory_bytes = UINT64_C(8) << 30 };

static void limit_set(rlim_t soft, rlim_t hard)
{
	const struct rlimit limit = { soft, hard };

	ck_assert_int_eq(setrlimit(RLIMIT_NOFILE, &limit), 0);
}

START_TEST(the_limit_is_raised_as_far_as_it_may_be)
{
	struct rlimit limit;

	limit_set(256, 512);
	descriptors_raise();
	ck_assert_int_eq(getrlimit(RLIMIT_NOFILE, &limit), 0);
	ck_assert_uint_eq(limit.rlim_cur, 512);
	descriptors_raise();
	ck_assert_int_eq(getrlimit(RLIMIT_NOFILE, &limit), 0);
	ck_assert_uint_eq(limit.rlim_cur, 512);
}
END_TEST

static struct config config;

/* Sets a key under [limits]; NULL: to its default. */
static void set(const char *key, const char *text)
{
	const int index = config_find("limits", key);

	config.origins[index].place = text ? CONFIG_BY_FILE : CONFIG_BY_DEFAULT;
	ck_assert_int_eq(config_set(&config, index, text ? text : config_keys[index].fallback, false, &host, NULL), 0);
}

/* Fits the settings to the limit. Returns whether the log says anything of that. */
static bool fit(struct settings *settings, struct reason *reason)
{
	*settings = config.settings;
	return descriptors_fit(&config, settings, reason);
}

START_TEST(neither_models_nor_connections_take_all_of_few_files)
{
	struct settings settings;
	struct reason reason;

	config_init(&config, &host);
	limit_set(256, 256);
	ck_assert(!fit(&settings, &reason));
	ck_assert_uint_eq(settings.connection_count_max, 32);
	ck_assert_uint_eq(settings.segment_count_max, 64);
	ck_assert_uint_eq(settings.open_file_count_max, 256);
	/* Numbers that are set and possible stay. */
	set("segments-max", "70");
	set("connections-max", "20");
	ck_assert(!fit(&settings, &reason));
	ck_assert_uint_eq(settings.connection_count_max, 20);
	ck_assert_uint_eq(settings.segment_count_max, 70);
	ck_assert_uint_eq(settings.open_file_count_max, 0);
}
END_TEST

START_TEST(only_limits_that_somebody_has_set_are_worth_a_warning)
{
	struct settings settings;
	struct reason reason;

	config_init(&config, &host);
	limit_set(284, 284);
	set("connections-max", "10");
	ck_assert(!fit(&settings, &reason));
	/* Needed are two files for a segment, one for a connection on each of two sockets, and 64 more. */
	set("segments-max", "100");
	ck_assert(!fit(&settings, &reason));
	set("segments-max", "101");
	ck_assert(fit(&settings, &reason));
	ck_assert_msg(strstr(reason.text, "the limit on open files is 284, so the daemon can serve fewer EMAs or "
	                      "clients than configured. Raise it to 286 (") != NULL, "%s", reason.text);
	ck_assert_uint_eq(settings.segment_count_max, 100);
	ck_assert_uint_eq(settings.connection_count_max, 10);
	set("segments-max", NULL);
	set("connections-max", "36");
	ck_assert(fit(&settings, &reason));
	ck_assert_uint_eq(settings.connection_count_max, 35);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("descriptors");

	tcase_add_test(tcase, the_limit_is_raised_as_far_as_it_may_be);
	tcase_add_test(tcase, neither_models_nor_connections_take_all_of_few_files);
	tcase_add_test(tcase, only_limits_that_somebody_has_set_are_worth_a_warning);
	return run_suite_as(suite_of(tcase), CK_FORK); /* the limits that a test sets stay in its process */
}

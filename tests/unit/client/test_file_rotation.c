/* Which files stay, in a real directory. */
#include "client/emactl/watch/file_rotation.h"
#include "tests/directory_remove.h"
#include "tests/run_suite.h"

#include <check.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

static char directory[] = "/tmp/emad-kept-XXXXXX";

struct path {
	char text[PATH_MAX];
};

static struct file_rotation rotation_of(uint64_t keep)
{
	return (struct file_rotation){.directory = directory, .ending = ".safetensors", .keep = keep, .written = json_object(), .loaded = json_object()};
}

/* Writes a version, and removes older ones. */
static struct path version_add(struct file_rotation *rotation, const char *profile, uint64_t step)
{
	struct path path;

	snprintf(path.text, PATH_MAX, "%s/unfinished", directory);
	ck_assert_int_eq(close(creat(path.text, 0600)), 0);
	ck_assert_int_eq(file_rotation_add(rotation, "run42/net", profile, step, path.text, NULL), 0);
	ck_assert_int_eq(file_rotation_trim(rotation, profile, path.text, NULL), 0);
	return path;
}

static bool is_there(struct path path)
{
	return access(path.text, F_OK) == 0;
}

START_TEST(names_have_no_slashes_and_a_taken_one_gets_a_number)
{
	struct file_rotation rotation = rotation_of(0);
	const struct path first = version_add(&rotation, "slow", 12000), second = version_add(&rotation, "slow", 12000);

	ck_assert_str_eq(first.text + strlen(directory), "/run42%net.slow.00000000000000012000.safetensors");
	ck_assert_str_eq(second.text + strlen(directory), "/run42%net.slow.00000000000000012000-2.safetensors");
	ck_assert(is_there(first) && is_there(second));
	file_rotation_finish(&rotation);
}
END_TEST

START_TEST(the_last_written_stay_and_nothing_of_others_goes)
{
	struct file_rotation rotation = rotation_of(2), other = rotation_of(1);
	const struct path theirs = version_add(&other, "ema", 1), raw = version_add(&rotation, "raw", 1);
	const uint64_t steps[] = {1, 20, 300, 10}; /* the training goes back at the end */
	struct path paths[4];

	for (int i = 0; i < 4; i++)
		paths[i] = version_add(&rotation, "ema", steps[i]);
	for (int i = 0; i < 4; i++)
		ck_assert_int_eq(is_there(paths[i]), i >= 2);
	ck_assert(is_there(theirs) && is_there(raw));
	file_rotation_finish(&rotation);
	file_rotation_finish(&other);
}
END_TEST

START_TEST(a_directory_that_is_gone_is_an_error)
{
	struct file_rotation rotation = {.directory = "/nonexistent"};
	struct path path;

	snprintf(path.text, PATH_MAX, "%s/unfinished", directory);
	ck_assert_int_eq(file_rotation_add(&rotation, "net", "ema", 1, path.text, NULL), -ENOENT);
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("files");
	int status;

	if (!mkdtemp(directory))
		return EXIT_FAILURE;
	tcase_add_test(tests, names_have_no_slashes_and_a_taken_one_gets_a_number);
	tcase_add_test(tests, the_last_written_stay_and_nothing_of_others_goes);
	tcase_add_test(tests, a_directory_that_is_gone_is_an_error);
	status = run_suite(suite_of(tests));
	return directory_remove(directory) ? EXIT_FAILURE : status;
}

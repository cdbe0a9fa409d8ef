/*
 * The three small functions that read a secret file, start a program and decode a URL's escapes.
 */
#include "client/connection/spawn.h"
#include "proto/system/secret_file.h"
#include "proto/util/percent.h"
#include "tests/run_suite.h"

#include <check.h>
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

enum { MEBIBYTE = 1 << 20 };

static const struct {
	const char *text, *decoded;
	bool is_valid;
} ESCAPES[] = {
	{"a%2Fb%2f%c3%A9", "a/b/\xc3\xa9", true},
	{"%2525+", "%25+", true},
	{"a%00b%20", "a%00b ", false},
	{"100%", "100%", false},
	{"%4", "%4", false},
	{"%-1%41", "%-1A", false},
};

START_TEST(escapes_are_decoded_once)
{
	char text[32];

	(void)snprintf(text, sizeof(text), "%s", ESCAPES[_i].text);
	ck_assert_int_eq(percent_decode(text), ESCAPES[_i].is_valid);
	ck_assert_str_eq(text, ESCAPES[_i].decoded);
}
END_TEST

static const struct {
	size_t bytes;
	char filler;
	mode_t mode;
	enum secret_rule rule;
	const char *refusal;
} SECRETS[] = {
	{MEBIBYTE, 'x', 0640, SECRET_PRIVATE, NULL},    {1, 'x', 0666, SECRET_REGULAR, NULL},
	{MEBIBYTE + 1, 'x', 0600, SECRET_ANY, "1 MiB"}, {0, 'x', 0600, SECRET_ANY, "empty"},
	{9, '\0', 0600, SECRET_ANY, "UTF-8"},           {9, 'x', 0604, SECRET_PRIVATE, "chmod"},
	{9, 'x', 0602, SECRET_PRIVATE, "chmod"},
};

START_TEST(a_secret_is_read_whole_or_refused_with_the_cause)
{
	static char contents[MEBIBYTE + 1];
	const int fd = memfd_create("secret", MFD_CLOEXEC);
	struct reason reason = {""};
	char path[32], *text = NULL;

	memset(contents, SECRETS[_i].filler, sizeof(contents));
	ck_assert_int_eq(write(fd, contents, SECRETS[_i].bytes), (ssize_t)SECRETS[_i].bytes);
	ck_assert_int_eq(fchmod(fd, SECRETS[_i].mode), 0);
	(void)snprintf(path, sizeof(path), "/proc/self/fd/%d", fd);
	ck_assert_int_eq(secret_file_read("key", path, SECRETS[_i].rule, &text, &reason),
			 SECRETS[_i].refusal ? STATUS_EARGUMENT : 0);
	if (SECRETS[_i].refusal)
		ck_assert_ptr_nonnull(strstr(reason.text, SECRETS[_i].refusal));
	else
		ck_assert_uint_eq(strlen(text), SECRETS[_i].bytes);
	free(text);
	close(fd);
}
END_TEST

START_TEST(only_a_client_reads_a_secret_from_a_pipe)
{
	char path[32], *text = NULL;
	int ends[2];

	ck_assert_int_eq(pipe(ends), 0);
	ck_assert_int_eq(write(ends[1], "token", 5), 5);
	close(ends[1]);
	(void)snprintf(path, sizeof(path), "/proc/self/fd/%d", ends[0]);
	ck_assert_int_eq(secret_file_read("key", path, SECRET_REGULAR, &text, NULL), STATUS_EARGUMENT);
	ck_assert_int_eq(secret_file_read("key", path, SECRET_ANY, &text, NULL), 0);
	ck_assert_str_eq(text, "token");
	free(text);
	close(ends[0]);
}
END_TEST

START_TEST(a_program_gets_its_descriptors_and_only_a_session_loses_the_others)
{
	static const char *const arguments[] = {"sh", "-c", "cat; test -e /proc/self/fd/50 && echo open >&3", NULL};
	const int other = fcntl(STDERR_FILENO, F_DUPFD, 50);
	char said[8] = "";
	int ends[2];
	pid_t pid;

	ck_assert_int_eq(other, 50);
	ck_assert_int_eq(pipe2(ends, O_CLOEXEC), 0);
	const struct spawn spawn = {
		"sh", arguments, NULL, {SPAWN_NULL, SPAWN_NULL, SPAWN_NULL, ends[1]}, 4, (enum spawn_scope)_i,
	};
	ck_assert_int_eq(spawn_start(&spawn, &pid), 0);
	ck_assert_int_eq(getpgid(pid) == pid, _i != SPAWN_CHILD);
	close(ends[1]);
	ck_assert_int_ge(read(ends[0], said, sizeof(said) - 1), 0);
	ck_assert_str_eq(said, _i == SPAWN_SESSION ? "" : "open\n");
	ck_assert_int_eq(waitpid(pid, NULL, 0), pid);
	close(ends[0]);
	close(other);
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("plumbing");

	tcase_add_loop_test(tcase, escapes_are_decoded_once, 0, sizeof(ESCAPES) / sizeof(*ESCAPES));
	tcase_add_loop_test(tcase, a_secret_is_read_whole_or_refused_with_the_cause, 0,
			    sizeof(SECRETS) / sizeof(*SECRETS));
	tcase_add_test(tcase, only_a_client_reads_a_secret_from_a_pipe);
	tcase_add_loop_test(tcase, a_program_gets_its_descriptors_and_only_a_session_loses_the_others, SPAWN_CHILD,
			    SPAWN_SESSION + 1);
	return run_suite(suite_of(tcase));
}

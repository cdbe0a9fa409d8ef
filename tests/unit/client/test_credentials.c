/* The file with a client's token, as people and editors write it. */
#include "client/connection/credentials.h"
#include "tests/run_suite.h"

#include <check.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#define TOKEN "0123456789abcdef"

static const struct {
	const char *text, *token, *complaint;
} cases[] = {
	{ TOKEN, TOKEN, NULL },
	{ "\xef\xbb\xbf \"" TOKEN "\" \r\n\r\n", TOKEN, NULL },
	{ "# the cluster's\n\n" TOKEN "\n", TOKEN, NULL },
	{ "\n" TOKEN "\r# made in May\r", TOKEN, NULL },
	{ "#" TOKEN "\n", "#" TOKEN, NULL },
	{ "#" TOKEN "\n# made in May\n", "#" TOKEN, NULL },
	{ "laptop " TOKEN " push\n", NULL, "put only the token itself on that line" },
	{ "", NULL, "is empty" },
};

START_TEST(the_token_is_the_first_word_that_is_meant)
{
	char path[] = "/tmp/emad-test-token-XXXXXX";
	const int fd = mkstemp(path);
	const struct emad_client_options options = {.token_file = path};
	struct credentials credentials;
	struct reason reason = {""};
	int code;

	ck_assert_int_ge(fd, 0);
	ck_assert_int_eq(write(fd, cases[_i].text, strlen(cases[_i].text)), (ssize_t)strlen(cases[_i].text));
	close(fd);
	code = credentials_init(&credentials, "tcp://127.0.0.1:7474", &options, &reason);
	unlink(path);
	if (cases[_i].token) {
		ck_assert_msg(code == 0, "%s", reason.text);
		ck_assert_str_eq(credentials.token, cases[_i].token);
	} else {
		ck_assert_int_eq(code, STATUS_EARGUMENT);
		ck_assert_msg(strstr(reason.text, cases[_i].complaint) != NULL, "%s", reason.text);
	}
	credentials_finish(&credentials);
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("credentials");

	tcase_add_loop_test(tests, the_token_is_the_first_word_that_is_meant, 0, sizeof(cases) / sizeof(cases[0]));
	return run_suite(suite_of(tests));
}

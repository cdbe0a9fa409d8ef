/*
 * A real shell reads a quoted word as the text that it was.
 */
#include "proto/util/shell_word.h"

#include <stdio.h>
#include <string.h>

#include "tests/run_suite.h"

static const char *const TEXTS[] = {"run42/net", "", "my run", "it's", "$HOME's \"x\"", "a;b*", "back\\slash", "~"};

START_TEST(a_shell_reads_the_word_as_the_text)
{
	char command[600], printed[64] = "", expected[64];
	FILE *shell;

	(void)snprintf(command, sizeof(command), "printf '<%%s>' %s end", shell_word(TEXTS[_i]).text);
	(void)snprintf(expected, sizeof(expected), "<%s><end>", TEXTS[_i]);
	shell = popen(command, "r"); /* NOLINT(cert-env33-c): the shell is the oracle */
	ck_assert_ptr_nonnull(fgets(printed, sizeof(printed), shell));
	ck_assert_int_eq(pclose(shell), 0);
	ck_assert_str_eq(printed, expected);
}
END_TEST

START_TEST(a_long_text_is_cut)
{
	char text[1000] = "$";

	memset(text + 1, '\'', sizeof(text) - 2);
	ck_assert_uint_lt(strlen(shell_word(text).text), sizeof(struct shell_word));
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("shell_word");

	tcase_add_loop_test(tests, a_shell_reads_the_word_as_the_text, 0, sizeof(TEXTS) / sizeof(TEXTS[0]));
	tcase_add_test(tests, a_long_text_is_cut);
	return run_suite(suite_of(tests));
}

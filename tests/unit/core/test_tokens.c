/*
 * Tokens and addresses: what is written in the file, who is known by it, and what the network leaves to whom.
 */
#include "daemon/core/config/tokens.h"

#include <check.h>
#include <errno.h>
#include <stdio.h>
#include <string.h>

#include "daemon/core/config/network.h"
#include "tests/run_suite.h"

#define LONG "0123456789abcdef"

static struct tokens tokens;

static int user_find(const char *name, uint32_t *ret_uid)
{
	*ret_uid = 1000;
	return strcmp(name, "alice") == 0 ? 0 : -ENOENT;
}

START_TEST(a_line_is_a_name_a_token_and_a_class)
{
	const struct token *token;
	struct reason reason;

	ck_assert_int_eq(tokens_parse("# these\n\n a\t" LONG "1  read\r\nb " LONG "2 push\n  # more\n;old " LONG "4 admin\nc " LONG "3 admin",
	                              user_find, &tokens, &reason), 0);
	ck_assert_uint_eq(tokens.count, 3);
	token = tokens_match(&tokens, text_of(LONG "2"));
	ck_assert_str_eq(token->name, "b");
	ck_assert_int_eq(token->granted, ACCESS_PUSH);
	ck_assert_ptr_eq(tokens_find(&tokens, "b"), token);
	ck_assert_ptr_null(tokens_find(&tokens, "d"));
}
END_TEST

START_TEST(every_spelling_of_a_file_means_the_same)
{
	static const char *const texts[] = {
		"a " LONG "1 read # his laptop\nb " LONG "2 push user=alice # hers\n",
		"\xef\xbb\xbf" "a " LONG "1 read\r\n\r\nb " LONG "2 push user=alice\r\n",
		"# all\ra " LONG "1 read\rb " LONG "2 push user=alice",
		"a " LONG "1 read\nb\t" LONG "2 push User=alice",
		"a \"" LONG "1\" Read\n 'b' " LONG "2  PUSH user=alice  ",
	};
	struct reason reason;

	for (size_t i = 0; i < sizeof texts / sizeof texts[0]; i++) {
		ck_assert_msg(tokens_parse(texts[i], user_find, &tokens, &reason) == 0, "%zu: %s", i, reason.text);
		ck_assert_uint_eq(tokens.count, 2);
		ck_assert_str_eq(tokens_match(&tokens, text_of(LONG "1"))->name, "a");
		ck_assert_int_eq(tokens_find(&tokens, "a")->granted, ACCESS_READ);
		ck_assert_int_eq(tokens_find(&tokens, "b")->granted, ACCESS_PUSH);
		ck_assert_int_eq(tokens_find(&tokens, "b")->uid, 1000);
	}
}
END_TEST

START_TEST(a_place_for_a_token_is_told)
{
	static const char *const secrets[] = { "${TOKEN_OF_THE_TRAINER}", "$TOKEN_OF_THE_TRAINER", "{{emad_trainer_token}}", "<your-token-of-emad>",
		                               "$a/8x!2kq04!mbz81" };
	char line[128];
	struct reason reason;

	for (size_t i = 0; i < sizeof secrets / sizeof secrets[0]; i++) {
		snprintf(line, sizeof line, "a %s read", secrets[i]);
		ck_assert_msg(tokens_parse(line, user_find, &tokens, &reason) == 0, "%s", reason.text);
		ck_assert_int_eq(strstr(tokens.doubt.text, "line 1: the token of 'a' looks like a placeholder") != NULL, i < 4);
	}
}
END_TEST

START_TEST(a_token_may_stand_for_a_user_of_this_host)
{
	struct reason reason;

	ck_assert_int_eq(tokens_parse("a " LONG "1 push user=alice\nb " LONG "2 push user=2000\nc " LONG "3 push", user_find, &tokens,
	                              &reason), 0);
	ck_assert_int_eq(tokens_find(&tokens, "a")->uid, 1000);
	ck_assert_int_eq(tokens_find(&tokens, "b")->uid, 2000);
	ck_assert_int_eq(tokens_find(&tokens, "c")->uid, -1);
}
END_TEST

START_TEST(only_the_whole_token_matches)
{
	char longest[SECRET_BYTES_MAX + 2];
	struct reason reason;

	ck_assert_int_eq(tokens_parse("a " LONG " read", user_find, &tokens, &reason), 0);
	ck_assert_ptr_nonnull(tokens_match(&tokens, text_of(LONG)));
	ck_assert_ptr_null(tokens_match(&tokens, text_of("")));
	ck_assert_ptr_null(tokens_match(&tokens, text_of("0123456789abcde")));
	ck_assert_ptr_null(tokens_match(&tokens, text_of(LONG "0")));
	ck_assert_ptr_null(tokens_match(&tokens, (struct text){ LONG "\0", 17 }));
	memset(longest, 'x', sizeof longest);
	ck_assert_ptr_null(tokens_match(&tokens, (struct text){ longest, sizeof longest }));
}
END_TEST

START_TEST(what_is_wrong_is_named_with_its_line_and_without_the_token)
{
	static const struct {
		const char *text, *complaint;
	} cases[] = {
		{ "a", "line 1: expected NAME TOKEN CLASS" },
		{ "a, " LONG ", read", "line 1: expected NAME TOKEN CLASS, separated by spaces" },
		{ "\na " LONG, "line 2: expected NAME TOKEN CLASS" },
		{ "a " LONG " read push", "line 1: expected NAME TOKEN CLASS" },
		{ "a " LONG " read alice", "line 1: expected NAME TOKEN CLASS" },
		{ "a " LONG " read user=", "line 1: expected NAME TOKEN CLASS" },
		{ "a " LONG " read user=alice more", "line 1: expected NAME TOKEN CLASS" },
		{ "a " LONG " push ; user=bbo", "line 1: after a token, a comment starts with '#', not with ';'" },
		{ "a " LONG " push user=alice ;hers", "line 1: after a token, a comment starts with '#'" },
		{ "\na " LONG " read user=bob", "line 2: 'a' maps to user=bob, but there is no such user" },
		{ "a " LONG " read user=4294967295", "no such user" },
		{ "a " LONG " read user=12x", "no such user" },
		{ "a " LONG " open", "class of 'a' is 'open'" },
		{ "a 0123456789abcde read", "has 15 bytes" },
		{ "a " LONG " read\na " LONG "x read", "line 2: the name 'a' is used twice" },
		{ "a " LONG " read\n\nb " LONG " read", "line 3: 'b' has the same token as 'a': give each its own" },
		{ "abcdefghijklmnopqrstuvwxyzabcdefg " LONG " read", "more than 32 bytes" },
	};
	struct reason reason;

	for (size_t i = 0; i < sizeof cases / sizeof cases[0]; i++) {
		ck_assert_int_eq(tokens_parse(cases[i].text, user_find, &tokens, &reason), STATUS_EARGUMENT);
		ck_assert_msg(strstr(reason.text, cases[i].complaint), "%s", reason.text);
		ck_assert_ptr_null(strstr(reason.text, "0123"));
	}
}
END_TEST

START_TEST(urls_are_tcp_or_tls_with_a_port)
{
	static const char *const wrong[] = {
		"10.0.0.5:7474", "udp://10.0.0.5:7474", "tcp://10.0.0.5", "tcp://:7474", "tcp://host:", "tcp://host:0",
		"tcp://host:65536", "tcp://host:7x", "tcp://::1:7474", "tcp://a:1 nonsense", "ipc:///run/x",
		"tcp://${HOST}:7474", "tcp://10.0.0.5/24:7474", "tcp://%i:7474", "tcp://me@host:7474",
	};
	char url[64];

	ck_assert_int_eq(network_urls_check("", NULL), 0);
	ck_assert_int_eq(network_urls_check("tcp://0.0.0.0:7474 tls+tcp://[fe80::1%eth0]:7475", NULL), 0);
	for (size_t i = 0; i < sizeof wrong / sizeof wrong[0]; i++)
		ck_assert_int_eq(network_urls_check(wrong[i], NULL), STATUS_EARGUMENT);
	ck_assert_int_eq(network_urls_check("tcp://a:1 tcp://a:2 tcp://a:3 tcp://a:4 tcp://a:5 tcp://a:6 tcp://a:7 tcp://a:8",
	                                    NULL), STATUS_EARGUMENT);
	ck_assert(network_url("tcp://a:1 tls+tcp://b:2", 1, url, sizeof url));
	ck_assert_str_eq(url, "tls+tcp://b:2");
	ck_assert(!network_url("tcp://a:1 tls+tcp://b:2", 2, url, sizeof url));
}
END_TEST

START_TEST(what_only_this_host_reaches_is_known_by_its_number_alone)
{
	ck_assert(network_url_is_local("tcp://127.0.0.1:1"));
	ck_assert(network_url_is_local("tls+tcp://[::1]:1"));
	ck_assert(!network_url_is_local("tcp://localhost:1"));
	ck_assert(!network_url_is_local("tcp://127.0.0.10:1"));
	ck_assert(!network_url_is_local("tcp://0.0.0.0:1"));
	ck_assert(!network_url_is_local("tcp://[::]:1"));
	ck_assert(network_url_is_secret("tls+tcp://[::1]:1"));
	ck_assert(!network_url_is_secret("tcp://[::1]:1"));
}
END_TEST

START_TEST(a_class_lets_into_those_below_it)
{
	ck_assert_uint_eq(network_refused(ACCESS_OPEN), 1 << ACCESS_READ | 1 << ACCESS_PUSH | 1 << ACCESS_ADMIN);
	ck_assert_uint_eq(network_refused(ACCESS_READ), 1 << ACCESS_PUSH | 1 << ACCESS_ADMIN);
	ck_assert_uint_eq(network_refused(ACCESS_PUSH), 1 << ACCESS_ADMIN);
	ck_assert_uint_eq(network_refused(ACCESS_ADMIN), 0);
}
END_TEST

int main(void)
{
	TCase *tests = tcase_create("tokens");

	tcase_add_test(tests, a_line_is_a_name_a_token_and_a_class);
	tcase_add_test(tests, every_spelling_of_a_file_means_the_same);
	tcase_add_test(tests, a_place_for_a_token_is_told);
	tcase_add_test(tests, a_token_may_stand_for_a_user_of_this_host);
	tcase_add_test(tests, only_the_whole_token_matches);
	tcase_add_test(tests, what_is_wrong_is_named_with_its_line_and_without_the_token);
	tcase_add_test(tests, urls_are_tcp_or_tls_with_a_port);
	tcase_add_test(tests, what_only_this_host_reaches_is_known_by_its_number_alone);
	tcase_add_test(tests, a_class_lets_into_those_below_it);
	return run_suite(suite_of(tests));
}

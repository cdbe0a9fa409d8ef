/* What the daemon says in JSON, shown tolerantly; and the tables it is shown in. */
#include "client/emactl/requests/fields.h"
#include "tests/run_suite.h"

#include <check.h>
#include <locale.h>
#include <stdlib.h>
#include <string.h>

static const struct field ROW[] = {
	{"MODEL", "model", FIELD_TEXT, TABLE_PLAIN},
	{"STEP", "step", FIELD_INTEGER, TABLE_PLAIN},
	{"RANKS", NULL, FIELD_RANKS, TABLE_WARN},
	{"REFUSED", "refused", FIELD_INTEGER, TABLE_BAD},
};

static json_t *parse(const char *text)
{
	json_error_t complaint;
	json_t *value = fields_parse(text, &complaint);

	ck_assert_ptr_nonnull(value);
	return value;
}

/* What fields_print_rows makes of the member "rows" of a text. The caller frees. */
static char *rows_of(const char *text, bool is_colour)
{
	json_t *object = parse(text);
	char *printed = NULL;
	size_t bytes;
	FILE *stream = open_memstream(&printed, &bytes);

	ck_assert_int_eq(fields_print_rows(json_object_get(object, "rows"), ROW, 4, is_colour, stream), 0);
	fclose(stream);
	json_decref(object);
	return printed;
}

START_TEST(members_of_every_kind_have_a_text)
{
	static const struct {
		const char *json;
		enum field_kind kind;
		const char *text;
	} CASES[] = {
		{"{\"x\":\"a\"}", FIELD_TEXT, "a"},
		{"{\"x\":[\"a\",\"b\"]}", FIELD_TEXT, "a,b"},
		{"{\"x\":[{\"name\":\"a\"},{\"name\":\"b\"},{}]}", FIELD_TEXT, "a,b,-"},
		{"{\"x\":\"\"}", FIELD_TEXT, "-"},
		{"{\"x\":12}", FIELD_INTEGER, "12"},
		{"{\"x\":[1,2,3]}", FIELD_INTEGER, "3"},
		{"{\"x\":4242}", FIELD_PROCESS, "4242"},
		{"{\"x\":-1}", FIELD_PROCESS, "-"},
		{"{\"x\":25600000}", FIELD_COUNT, "25.6 M"},
		{"{\"x\":-1}", FIELD_COUNT, "-"},
		{"{\"x\":12582912}", FIELD_BYTES, "12.0 MiB"},
		{"{\"x\":0.9999}", FIELD_REAL, "0.9999"},
		{"{\"x\":3}", FIELD_REAL, "3"},
		{"{\"x\":33.123456}", FIELD_MEASURE, "33.12"},
		{"{\"x\":3200}", FIELD_MS, "3.2 s"},
		{"{\"x\":1000000}", FIELD_AGE_US, "1.0 s ago"},
		{"{\"x\":0}", FIELD_AGE_US, "never"},
		{"{\"ranks_attached\":1,\"world\":2}", FIELD_RANKS, "1/2"},
		{"{\"x\":true}", FIELD_YES, "yes"},
		{"{\"x\":1}", FIELD_YES, "-"},
		{"{\"x\":[64,3]}", FIELD_SHAPE, "[64,3]"},
		{"{\"x\":[]}", FIELD_SHAPE, "[]"},
		{"{\"x\":{\"ema\":\"average\",\"swa\":\"copy\"}}", FIELD_PAIRS, "ema=average swa=copy"},
	};
	char text[64];

	for (size_t i = 0; i < sizeof(CASES) / sizeof(*CASES); i++) {
		const struct field fact = {"X", "x", CASES[i].kind, TABLE_PLAIN};
		json_t *object = parse(CASES[i].json);

		field_text(object, &fact, 2000000, text, sizeof(text));
		ck_assert_str_eq(text, CASES[i].text);
		json_decref(object);
	}
}
END_TEST

START_TEST(what_is_missing_or_of_another_type_is_a_dash)
{
	static const char *const OBJECTS[] = {"{}", "{\"x\":null}"};
	char text[64];

	for (size_t i = 0; i < 2; i++) {
		json_t *object = parse(OBJECTS[i]);

		for (int kind = FIELD_TEXT; kind <= FIELD_PAIRS; kind++) {
			const struct field fact = {"X", "x", (enum field_kind)kind, TABLE_PLAIN};

			field_text(object, &fact, 1, text, sizeof(text));
			ck_assert_str_eq(text, kind == FIELD_RANKS ? "-/-" : "-");
		}
		json_decref(object);
	}
}
END_TEST

START_TEST(a_long_text_is_cut_to_its_buffer)
{
	const struct field fact = {"X", "x", FIELD_TEXT, TABLE_PLAIN};
	json_t *object = parse("{\"x\":[\"abcdef\",\"ghi\",\"jkl\"]}");
	char text[8];

	field_text(object, &fact, 0, text, sizeof(text));
	ck_assert_str_eq(text, "abcdef,");
	json_decref(object);
}
END_TEST

START_TEST(tables_are_aligned_and_lines_have_no_blanks_at_their_end)
{
	char *printed = rows_of("{\"rows\":["
	                        "{\"model\":\"a\",\"step\":100,\"ranks_attached\":1,\"world\":1,\"refused\":0},"
	                        "{\"model\":\"\xc3\xa4\xc3\xb6.net\",\"step\":7},5]}",
	                        false);

	ck_assert_str_eq(printed, "MODEL   STEP  RANKS  REFUSED\n"
	                          "a        100    1/1        0\n"
	                          "\xc3\xa4\xc3\xb6.net     7    -/-        -\n"
	                          "-          -    -/-        -\n");
	free(printed);
}
END_TEST

START_TEST(what_could_steer_a_terminal_is_not_printed)
{
	char *printed = rows_of("{\"rows\":[{\"model\":\"a\\u001b[2J\\u009b1m\\u202e\\u007f\"}]}", false);

	ck_assert_ptr_null(strchr(printed, '\033'));
	ck_assert_ptr_nonnull(strstr(printed, "a?[2J??1m????"));
	free(printed);
}
END_TEST

START_TEST(only_unusual_values_are_coloured)
{
	char *printed = rows_of("{\"rows\":[{\"model\":\"a\",\"ranks_attached\":1,\"world\":2,\"refused\":3},"
	                        "{\"model\":\"b\",\"ranks_attached\":2,\"world\":2,\"refused\":0},{}]}",
	                        true);

	ck_assert_ptr_nonnull(strstr(printed, "\033[33m1/2\033[0m"));
	ck_assert_ptr_nonnull(strstr(printed, "\033[31m3\033[0m"));
	ck_assert_ptr_null(strstr(strstr(printed, "\nb"), "\033"));
	free(printed);
}
END_TEST

START_TEST(numbers_beyond_63_bits_do_not_hide_the_rest)
{
	json_t *object = parse("{\"instance\":18446744073709551615,\"model\":\"a\"}");

	ck_assert_str_eq(json_string_value(json_object_get(object, "model")), "a");
	json_decref(object);
}
END_TEST

START_TEST(rejects_what_is_not_one_json_object)
{
	static const char *const TEXTS[] = {"", "[1]", "{", "{} {}", "nonsense", "\"text\""};
	json_error_t complaint;

	for (size_t i = 0; i < sizeof(TEXTS) / sizeof(*TEXTS); i++) {
		ck_assert_ptr_null(fields_parse(TEXTS[i], &complaint));
		ck_assert_uint_gt(strlen(complaint.text), 0);
	}
}
END_TEST

int main(void)
{
	TCase *tcase = tcase_create("fields");

	setlocale(LC_CTYPE, "C.UTF-8"); /* as emactl does */
	tcase_add_test(tcase, members_of_every_kind_have_a_text);
	tcase_add_test(tcase, what_is_missing_or_of_another_type_is_a_dash);
	tcase_add_test(tcase, a_long_text_is_cut_to_its_buffer);
	tcase_add_test(tcase, tables_are_aligned_and_lines_have_no_blanks_at_their_end);
	tcase_add_test(tcase, what_could_steer_a_terminal_is_not_printed);
	tcase_add_test(tcase, only_unusual_values_are_coloured);
	tcase_add_test(tcase, numbers_beyond_63_bits_do_not_hide_the_rest);
	tcase_add_test(tcase, rejects_what_is_not_one_json_object);
	return run_suite(suite_of(tcase));
}

/*
 * Says in words what schedules and keys mean, and lists all schedules. See explain.h.
 */
#include "client/emactl/explain/explain.h"

#include "client/emactl/terminal/format_number.h"
#include "proto/schedule/schedule_text.h"

#include <stdio.h>
#include <string.h>

const char *explain_entry(enum schedule_entry entry)
{
	switch (entry) {
	case ENTRY_AVERAGE:
		return "averaged";
	case ENTRY_COPY:
		return "copied";
	case ENTRY_FREEZE:
		return "frozen";
	case ENTRY_DROP:
		return "left out";
	case ENTRY_FIRST:
		return "copied once";
	}
	return "-";
}

const char *explain_form(enum schedule_form form)
{
	switch (form) {
	case FORM_LERP:
		return "s + (1-d)*(x-s)";
	case FORM_MUL_ADD:
		return "s*d + (1-d)*x";
	case FORM_SUB:
		return "s - (1-d)*(s-x)";
	case FORM_FUSED:
		return "s + (1-d)*(x-s), rounded once";
	case FORM_DIVIDE:
		return "s + (x-s)/n, n = 1/(1-d)";
	case FORM_MUL_FUSED:
		return "s*d + (1-d)*x, with a fused multiply-add";
	case FORM_SUB_FUSED:
		return "s - (1-d)*(s-x), with a fused multiply-add";
	}
	return "-";
}

struct explain_text explain_value(const struct schedule_key *key, double value)
{
	struct explain_text text;

	/* A value out of the key's range stands for "not given". */
	if (!(value >= key->minimum && value <= key->maximum))
		snprintf(text.text, sizeof(text.text), "not given");
	else if (key->words)
		schedule_value_format(key, value, text.text);
	else
		snprintf(text.text, sizeof(text.text), "%s", format_real(value, 12).text);
	return text;
}

struct explain_text explain_default(const struct schedule_key *key)
{
	return explain_value(key, key->fallback);
}

struct explain_text explain_range(const struct schedule_key *key)
{
	char minimum[NUMBER_BYTES_MAX], maximum[NUMBER_BYTES_MAX];
	struct explain_text text = {""};
	const char *words = key->words;
	size_t used = 0;

	if (!words && key->is_integer && key->minimum == 0 && key->maximum == 1) {
		snprintf(text.text, sizeof(text.text), "0, 1");
		return text;
	}
	if (!words) {
		number_format(key->minimum, minimum);
		number_format(key->maximum, maximum);
		snprintf(text.text, sizeof(text.text), "%s..%s", minimum, maximum);
		return text;
	}
	for (double value = 0; *words && used + 1 < sizeof(text.text); value++) {
		size_t bytes = strcspn(words, " ");

		if (value >= key->minimum)
			used += (size_t)snprintf(text.text + used, sizeof(text.text) - used, "%s%.*s", used ? ", " : "",
			                         (int)bytes, words);
		words += bytes;
		words += strspn(words, " ");
	}
	return text;
}

static json_t *words_answer(const char *words)
{
	json_t *array = json_array();

	for (size_t bytes; words && *words; words += bytes + strspn(words + bytes, " ")) {
		bytes = strcspn(words, " ");
		answer_append(&array, json_stringn(words, bytes));
	}
	return array;
}

static json_t *kind_answer(const struct schedule_kind *kind)
{
	json_t *keys = json_array();

	for (uint32_t i = 0; i < kind->key_count; i++) {
		const struct schedule_key *key = &kind->keys[i];

		answer_append(&keys, json_pack("{s:s, s:o, s:o, s:o, s:o, s:b, s:b, s:s, s:s*}",
		                               "name", key->name, "aliases", words_answer(key->aliases),
		                               "default", answer_real(key->fallback), "minimum", answer_real(key->minimum),
		                               "maximum", answer_real(key->maximum), "is_integer", key->is_integer,
		                               "is_alternative", key->is_alternative, "text", key->text,
		                               "words", key->words));
	}
	return json_pack("{s:s, s:s, s:s, s:s, s:s, s:s, s:s, s:b, s:o}",
	                 "name", kind->name, "text", kind->text, "formula", kind->formula, "source", kind->source,
	                 "form", schedule_form_name(kind->form), "float_buffers", explain_entry(kind->float_buffer),
	                 "integers", explain_entry(kind->integer), "uses_step", kind->uses_step, "keys", keys);
}

int explain_list(const struct emactl *emactl)
{
	static const struct table_column COLUMNS[] = {
		{"SCHEDULE", false}, {"FORM", false}, {"ACTION AT CALL n", false}};
	const struct schedule_kind *kinds;
	struct table *table;
	size_t count;
	int code;

	kinds = schedule_kinds(&count);
	if (emactl->is_json || emactl->is_quiet) {
		for (size_t i = 0; i < count; i++) {
			if (emactl->is_json)
				output_answer(emactl, kind_answer(&kinds[i]));
			else
				puts(kinds[i].name);
		}
		return 0;
	}
	table = table_create(COLUMNS, 3);
	for (size_t i = 0; i < count; i++) {
		table_cell(table, TABLE_PLAIN, "%s", kinds[i].name);
		table_cell(table, TABLE_PLAIN, "%s", schedule_form_name(kinds[i].form));
		table_cell(table, TABLE_PLAIN, "%s%s", kinds[i].formula,
			   strcmp(kinds[i].name, "constant") == 0 ? " ('raw' is short for constant:decay=0)" : "");
	}
	code = table_print(table, stdout, emactl->is_colour);
	table_destroy(table);
	return code ? output_error(emactl, code, "not enough memory to print the list") : 0;
}

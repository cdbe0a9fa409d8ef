/*
 * Finds comments behind values. See comment.h.
 */
#include "daemon/core/config/comment.h"

#include <ctype.h>
#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "proto/schedule/schedule.h"
#include "proto/util/nearest.h"
#include "proto/util/typed.h"

bool config_has_parts(int key)
{
	return key >= 0 && (config_keys[key].kind == CONFIG_PROFILES || config_keys[key].kind == CONFIG_GUARDS);
}

bool config_is_rule(const char *text)
{
	static const char *const words[] = { "average", "copy", "freeze", "drop", "nonfinite", "loss_max", "norm_jump", NULL };
	const char *begin = text + strspn(text, " \t"), *end = begin + strcspn(begin, "=@ \t"), *nearest;
	const char sign = end[strspn(end, " \t")];
	char word[16] = "";

	if (end == begin || (sign != '=' && sign != '@'))
		return false;
	for (size_t i = 0; i + 1 < sizeof word && begin + i < end; i++)
		word[i] = begin[i] == '-' ? '_' : (char)tolower((unsigned char)begin[i]);
	nearest = nearest_name(word, words);
	return strcmp(word, nearest) == 0 ||
	       (word[0] == nearest[0] && (edit_distance(word, nearest) <= 2 || strncmp(word, nearest, strlen(word)) == 0));
}

/* Whether the text behind a ';' is a part of the value and no comment: any WORD=VALUE without a blank before it. */
static bool is_part(const char *text)
{
	const size_t bytes = strcspn(text, "=@ \t");

	return (bytes > 0 && text[bytes] == '=') || config_is_rule(text);
}

/*
 * Ends the text before a comment behind a value: a ';' or '#' behind a blank, outside of quotes. Returns what stands behind that
 * sign; NULL: there is none.
 */
static char *comment_cut(char *text, bool is_divided, char *ret_sign)
{
	char *at = typed_comment_find(text, text);

	while (at && is_divided && *at == ';' && is_part(at + 1))
		at = typed_comment_find(text, at + 1);
	if (!at)
		return NULL;
	*ret_sign = *at;
	*at = '\0';
	return at + 1;
}

/* Whether a word may be an item of the list with a mistake. Users and groups can have any name. */
static bool may_be_item(const char *word, int key)
{
	const enum config_kind kind = config_keys[key].kind;
	struct schedule schedule;

	return kind == CONFIG_USERS || kind == CONFIG_GROUPS || strpbrk(word, "0123456789:/=") ||
	       (kind == CONFIG_PROFILES && schedule_parse(word, &schedule, NULL) == 0);
}

/*
 * Whether the text behind a list is a sentence and no part of the list: none of its words may be an item, or it has three words
 * or more, and the key would take less than half of them. unused: this may write into it.
 */
static bool is_sentence(const char *text, int key, const struct config_host *host, struct config *unused)
{
	static const char between[] = " \t,";
	char word[CONFIG_VALUE_BYTES_MAX + 1];
	struct reason reason;
	int count = 0, taken = 0, possible = 0;

	for (text += strspn(text, between); *text; text += strspn(text, between)) {
		const size_t bytes = strcspn(text, between);

		snprintf(word, sizeof word, "%.*s", (int)bytes, text);
		taken += config_set(unused, key, word, false, host, &reason) == 0;
		possible += may_be_item(word, key);
		count++;
		text += bytes;
	}
	return possible == 0 || (count >= 3 && 2 * taken < count);
}

/*
 * Whether a path may go on with its comment, as in "/srv/exp #7": one word with a digit first stands there, and one blank before the
 * sign. A comment begins with a letter or a blank, has several words, or a column of its own.
 */
static bool is_end_of_path(const char *line, const char *comment)
{
	const char *blank = line + strlen(line) - 1;

	return blank > line && *blank == ' ' && !strchr("=:\"'", blank[-1]) && !typed_is_behind_blank(line, blank) &&
	       isdigit((unsigned char)*comment) && !strpbrk(comment, " \t=:");
}

/* Whether the comment is another key with a value that it takes: "stages=2" behind "slots=4 ;". */
static bool is_other_key(const char *comment, int key, const struct config_host *host, struct config *unused)
{
	const int other = config_find_first(config_keys[key].section, comment);
	char value[CONFIG_VALUE_BYTES_MAX + 1];
	struct reason reason;

	if (other < 0 || other == key)
		return false;
	snprintf(value, sizeof value, "%s", strpbrk(comment, "=:") + 1);
	return config_set(unused, other, typed_unquote(value), false, host, &reason) == 0;
}

/* Checks whether the text behind a list and a ';' is a comment or more of the list. */
static int items_check(const char *comment, int key, const struct config_host *host, struct config *unused, struct reason *why)
{
	const bool is_refused = config_set(unused, key, comment, false, host, why) == 0;

	why->text[0] = '\0';
	if (!is_refused && is_sentence(comment, key, host, unused))
		return 0;
	return reason_set(why, is_refused ? STATUS_EARGUMENT : 0, "%s: '%.80s' after the ';' %s: write '#' before a comment, and a "
	                  "space between items", config_keys[key].name, comment,
	                  is_refused ? "could be a comment or a part of the list" : "was taken as a comment, not as a part of the list");
}

int config_comment_cut(char *text, int key, const struct config_host *host, struct reason *why)
{
	char sign = '\0', *comment = comment_cut(text, config_has_parts(key), &sign);
	struct config *unused;
	int code = 0;

	why->text[0] = '\0';
	if (!comment || key < 0)
		return 0;
	if (config_is_path(&config_keys[key]) && is_end_of_path(text, comment))
		return reason_set(why, 0,
		                  "%s: '%c%.80s' was taken as a comment: if it is part of the path, quote the path; "
		                  "otherwise put a space after the '%c'",
		                  config_keys[key].name, sign, comment, sign);
	if (sign == '#')
		return 0;
	(void)comment_cut(comment, false, &sign);
	comment = typed_trim(comment);
	if (!*comment)
		return 0;
	unused = calloc(1, sizeof *unused);
	if (!unused)
		return reason_set(why, -ENOMEM, "%s: not enough memory", config_keys[key].name);
	if (is_other_key(comment, key, host, unused))
		reason_set(why, 0, "%s: '%.80s' after the ';' was taken as a comment: write each key on its own line",
		           config_keys[key].name, comment);
	else if (config_is_list(&config_keys[key]) || config_has_parts(key))
		code = items_check(comment, key, host, unused, why);
	free(unused);
	return code;
}

/*
 * Prints the configuration. See config_text.h.
 */
#include "daemon/core/config/config_text.h"

#include <inttypes.h>
#include <jansson.h>
#include <string.h>

#include "proto/format/json_text.h"

enum { COLUMNS = 100, ORIGIN_BYTES_MAX = CONFIG_PATH_BYTES_MAX + 32 };

static const char HEAD[] =
        "# Settings of emad. Each is a comment with its default; `emad --default-config` prints this file.\n"
        "#\n"
        "# emad then reads the files *.conf in the directory emad.conf.d beside this one, in the order of their names. If several\n"
        "# files set the same key, the last one wins. Options on the command line override all files. An unknown key or\n"
        "# section is an error, and so is one that comes twice in a file.\n"
        "#\n"
        "#     emad --check-config     lists errors and suspicious values\n"
        "#     emad --print-config     shows the settings in effect, and where each was set\n"
        "#     systemctl reload emad   applies changes (SIGHUP); after an error nothing changes, and the error is logged\n"
        "#\n"
        "# Sizes take K, M, G and T, powers of 1024, also written 8GB or 8GiB. Times take ms, s, min, h and d, also together as\n"
        "# in 1h30min; without a unit they are seconds. Separate the items of a list by spaces or commas, and\n"
        "# profiles by spaces. A list continues on lines that are indented more than its key. A # or ; after a space starts a\n"
        "# comment; after a list use #. Quote a value that contains one, or starts or ends with a space.\n";

static const char MODEL_HEAD[] =
        "# Defaults for models by their names, in as many sections as you like. For options that a trainer omits, the first\n"
        "# section whose pattern matches the model's name applies. * matches any characters, ? one, [a-z] one of a\n"
        "# set. Separate several patterns by a comma and a space. Quote a pattern that contains a space or a comma.\n"
        "#\n"
        "#     [model vision/*]\n"
        "#     profiles=ema=yolo:decay=0.9999\n"
        "#         slow=constant:decay=0.99999\n"
        "#     policy=coalesce\n";

/* Words of a text in lines of at most COLUMNS, each after the indent. */
static void paragraph(FILE *file, const char *indent, const char *text)
{
	size_t column = 0;

	while (*text) {
		size_t count = strcspn(text, " ");

		if (column > 0 && column + 1 + count > COLUMNS) {
			fputc('\n', file);
			column = 0;
		}
		fprintf(file, "%s%.*s", column > 0 ? " " : indent, (int)count, text);
		column += column > 0 ? 1 + count : strlen(indent) + count;
		text += count + (text[count] == ' ');
	}
	fputc('\n', file);
}

/* "2 to 16", "block or coalesce", "" where there is no more to say than the text does. */
static void range(const struct config_key *key, char *text, size_t capacity)
{
	char least[40], most[40];

	text[0] = '\0';
	if (key->kind == CONFIG_WORD) {
		for (int i = 0; key->words[i]; i++) {
			size_t used = strlen(text);

			snprintf(text + used, capacity - used, "%s%s", i == 0 ? "" : key->words[i + 1] ? ", " : " or ",
			         key->words[i]);
		}
	} else if (key->maximum > 0) {
		config_format_number(key, key->minimum, least, sizeof least);
		config_format_number(key, key->maximum, most, sizeof most);
		snprintf(text, capacity, "%s to %s", least, most);
	}
}

static void key_comment(const struct config_key *key, const char *indent, FILE *file)
{
	char allowed[128], text[640];

	range(key, allowed, sizeof allowed);
	snprintf(text, sizeof text, "%s%s%s%s%s", key->text, allowed[0] ? " (" : "", allowed, allowed[0] ? ")" : "",
	         key->reloads ? "" : " Takes effect at the next start.");
	paragraph(file, indent, text);
}

void config_text_default(FILE *file)
{
	const char *section = "";

	fputs(HEAD, file);
	for (int i = 0; i < config_key_count; i++) {
		const struct config_key *key = &config_keys[i];

		fputc('\n', file);
		if (strcmp(section, key->section) != 0 && config_is_default(key))
			fprintf(file, "%s\n#[%s PATTERN]\n\n", MODEL_HEAD, key->section);
		else if (strcmp(section, key->section) != 0)
			fprintf(file, "[%s]\n\n", key->section);
		section = key->section;
		key_comment(key, "# ", file);
		fprintf(file, "#%s=%s\n", key->name, key->fallback ? key->fallback : "");
	}
}

void config_text_origin(const struct config *config, const struct config_origin *origin, char *text, size_t capacity)
{
	switch (origin->place) {
	case CONFIG_BY_DEFAULT:
		snprintf(text, capacity, "default");
		break;
	case CONFIG_BY_ENVIRONMENT:
		snprintf(text, capacity, "environment");
		break;
	case CONFIG_BY_FILE:
		snprintf(text, capacity, "%s:%" PRIu32, config->files[origin->file], origin->line);
		break;
	case CONFIG_BY_COMMAND_LINE:
		snprintf(text, capacity, "command line");
		break;
	}
}

/* ---- what is in effect ------------------------------------------------------------------------------------------- */

enum { LINE_BYTES = 180 }; /* longer lists go on in the next line */

/* Whether a value must stand in quotes to be read as it is, and without a remark. */
static bool wants_quotes(const struct config_key *key, const char *value)
{
	static const char plain[] = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789/._-+";

	if (config_is_path(key))
		return value[strspn(value, plain)] != '\0';
	return strpbrk(value, "#;") != NULL;
}

/* Prints a value, and each word of a list on a line of its own. */
static void value_print(const struct config_key *key, const char *value, FILE *file)
{
	bool is_list = config_is_list(key);
	char quote = strchr(value, '"') ? '\'' : '"';

	fprintf(file, "%s=", key->name);
	if (!is_list && wants_quotes(key, value)) {
		fprintf(file, "%c%s%c\n", quote, value, quote);
		return;
	}
	for (bool first = true; *value; first = false) {
		size_t count = is_list ? strcspn(value, " ") : strlen(value);

		fprintf(file, "%s%.*s", first && (!is_list || count < LINE_BYTES) ? "" : "\n ", (int)count, value);
		value += count + (value[count] == ' ');
	}
	fputc('\n', file);
}

static void section_print(const struct config *config, const void *values, const struct config_origin *origins,
                          const char *section, FILE *file)
{
	char value[CONFIG_VALUE_BYTES_MAX + 1], origin[ORIGIN_BYTES_MAX];

	for (int i = 0; i < config_key_count; i++) {
		const struct config_key *key = &config_keys[i];

		if (strcmp(section, key->section) != 0 || !config_format(key, values, value, sizeof value))
			continue;
		config_text_origin(config, &origins[i], origin, sizeof origin);
		fprintf(file, "# %s: %s\n", key->name, origin);
		value_print(key, value, file);
	}
}

void config_text_effective(const struct config *config, FILE *file)
{
	const char *section = "";

	for (int i = 0; i < config_key_count; i++) {
		const struct config_key *key = &config_keys[i];

		if (strcmp(section, key->section) == 0 || config_is_default(key))
			continue;
		fprintf(file, "%s[%s]\n", section[0] ? "\n" : "", key->section);
		section = key->section;
		section_print(config, config, config->origins, section, file);
	}
	for (uint32_t i = 0; i < config->settings.default_count; i++) {
		fprintf(file, "\n[model %s]\n", config->defaults[i].pattern);
		section_print(config, &config->defaults[i], config->default_origins[i], "model", file);
	}
}

static json_t *settings_json(const struct config *config, const void *values, const struct config_origin *origins,
                             bool defaults)
{
	char value[CONFIG_VALUE_BYTES_MAX + 1], origin[ORIGIN_BYTES_MAX];
	json_t *list = json_array();

	for (int i = 0; list && i < config_key_count; i++) {
		const struct config_key *key = &config_keys[i];
		json_t *row;

		if (config_is_default(key) != defaults || !config_format(key, values, value, sizeof value))
			continue;
		config_text_origin(config, &origins[i], origin, sizeof origin);
		row = json_pack("{s:s, s:s, s:o, s:o, s:b}", "section", key->section, "key", key->name, "value",
		                json_text_string("%s", value), "origin", json_text_string("%s", origin), "reloads",
		                key->reloads);
		if (!row || json_array_append_new(list, row) != 0) {
			json_decref(list);
			return NULL;
		}
	}
	return list;
}

char *config_text_json(const struct config *config)
{
	json_t *settings = settings_json(config, config, config->origins, false);
	json_t *models = json_array(), *files = json_array(), *doubts = json_array(), *root;
	bool whole = models && files && doubts;
	char *text;

	for (uint32_t i = 0; whole && i < config->settings.default_count; i++) {
		json_t *rows = settings_json(config, &config->defaults[i], config->default_origins[i], true);
		json_t *model = json_pack("{s:o, s:o}", "pattern", json_text_string("%s", config->defaults[i].pattern),
		                          "settings", rows);

		whole = model && json_array_append_new(models, model) == 0;
	}
	for (uint32_t i = 0; whole && i < config->file_count; i++)
		whole = json_array_append_new(files, json_text_string("%s", config->files[i])) == 0;
	for (uint32_t i = 0; whole && i < config->doubts.count && i < CONFIG_FAULT_COUNT_MAX; i++)
		whole = json_array_append_new(doubts, json_text_string("%s", config->doubts.reasons[i].text)) == 0;
	/* json_pack takes over all parts, even if one of them is NULL. */
	root = json_pack("{s:o, s:o, s:o, s:o}", "settings", settings, "models", models, "files", files, "doubts", doubts);
	text = whole && root ? json_text(root) : NULL;
	json_decref(root);
	return text;
}

/*
 * See suggestion.h.
 */
#include "client/emactl/terminal/suggestion.h"

#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "client/connection/own_daemon.h"
#include "client/connection/system_daemon.h"
#include "client/connection/url.h"
#include "proto/util/shell_word.h"

/* Adds a name as it is, then a value in the quotes that it needs, then a space. A NULL value adds nothing. */
static void append(struct command_line *line, const char *name, const char *sign, const char *value)
{
	const size_t used = strlen(line->text);

	if (value)
		snprintf(line->text + used, sizeof(line->text) - used, "%s%s%s ", name, *value ? sign : "",
			 *value ? shell_word(value).text : "");
}

/* url: what the user has named, or NULL. The variables for the network name files, so their values are no secrets. */
static void variables_append(struct command_line *line, const char *url)
{
	static const char *const PER_USER[] = {"EMAD_STATE_DIR", "XDG_STATE_HOME", "XDG_CONFIG_HOME", NULL};
	static const char *const NETWORK[] = {"EMAD_TOKEN_FILE", "EMAD_TLS_CA",   "EMAD_TLS_CERTIFICATE",
					      "EMAD_TLS_KEY",    "EMAD_TLS_NAME", NULL};
	uint32_t node;

	for (const char *const *name = !url || url_node(url, &node) ? PER_USER : NETWORK; *name; name++) {
		const char *value = getenv(*name);

		append(line, *name, "=", value && *value ? value : NULL);
	}
}

/* Returns the first `bytes` of a list of urls, without any "user:password@". */
static struct shell_word urls_without_passwords(const char *urls, size_t bytes)
{
	struct shell_word copy;

	snprintf(copy.text, sizeof(copy.text), "%.*s", (int)bytes, urls);
	for (char *url = copy.text; *url; url += strspn(url, ",")) {
		const size_t url_bytes = strcspn(url, ",");
		const char *sign = memrchr(url, '@', url_bytes), *scheme = memmem(url, url_bytes, "://", strlen("://"));
		/* The path of a socket may have an '@', but it has no port behind that. */
		const bool is_network = scheme ? scheme - url >= 3 && strncasecmp(scheme - 3, "tcp", 3) == 0
					       : sign && memchr(sign, ':', url_bytes - (size_t)(sign - url));

		if (sign && is_network)
			memmove(url + (scheme ? scheme + strlen("://") - url : 0), sign + 1, strlen(sign + 1) + 1);
		url += strcspn(url, ",");
	}
	return copy;
}

struct command_line emactl_command(const struct emactl *emactl, const char *command, const char *operand,
				   const struct suggestion *more)
{
	const struct suggestion suggestion = more ? *more : (struct suggestion){0};
	/* Only the commands that join a model's shards take --from, or more than the first of several daemons. */
	const bool joins = strcmp(command, "export") == 0 || strcmp(command, "scores") == 0;
	const char *url = daemon_url_named(emactl->url), *directory = joins ? emactl->directory : NULL;
	const char *const operands[] = {operand, suggestion.operand};
	const bool has_dash = (operands[0] && *operands[0] == '-') || (operands[1] && *operands[1] == '-');
	struct command_line line = {.text = ""};
	const char *quote;

	append(&line, "EMAD_SOCKET", "=",
	       !url && (system_daemon_is_declined() || system_daemon_has_refused()) ? OWN_DAEMON_URL : NULL);
	append(&line, "EMAD_STATE_DIR", "=", suggestion.state_dir);
	if (!directory)
		variables_append(&line, url);
	append(&line, "emactl", "", strchr(command, ' ') ? NULL : "");
	append(&line, command, "", "");
	for (size_t i = 0; i < 2 && !has_dash; i++)
		append(&line, "", "", operands[i]);
	for (size_t i = 0; i < 3 && suggestion.options[i][0]; i++) {
		const char *value = suggestion.options[i][1];

		append(&line, suggestion.options[i][0], value && *value == '-' ? "=" : " ", value);
	}
	append(&line, "--from", " ", directory);
	if (url && !directory)
		append(&line, "--socket", " ",
		       urls_without_passwords(url, joins ? strlen(url) : url_first_bytes(url)).text);
	for (size_t i = 0; i < 2 && has_dash; i++)
		append(&line, i == 0 ? "--" : "", i == 0 ? " " : "", operands[i]);
	line.text[strlen(line.text) - 1] = '\0';
	quote = strchr(line.text, '\'') ? "`" : "'";
	snprintf(line.quoted, sizeof(line.quoted), "%s%s%s", quote, line.text, quote);
	return line;
}

/*
 * page: opens the daemon's web page in a browser.
 */
#include "client/emactl/emactl.h"

#include "client/connection/spawn.h"
#include "client/connection/url.h"
#include "client/emactl/requests/ask.h"
#include "client/emactl/requests/http_forward.h"
#include "client/emactl/requests/user_daemons.h"
#include "client/emactl/terminal/suggestion.h"

#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

extern char **environ;

enum { PAGE_PORT };

static const struct command_option PAGE_OPTIONS[] = {
	[PAGE_PORT] = {"port", 'P', "PORT", "serve the page on this port of 127.0.0.1 (default: any that is free)"},
	{0},
};

/* Opens a browser, if there is a desktop. */
static void browser_open(char *url)
{
	const char *const arguments[] = {"xdg-open", url, NULL};
	const struct spawn spawn = {arguments[0], arguments, .fds = {SPAWN_NULL, SPAWN_NULL, SPAWN_NULL}, .fd_count = 3};
	pid_t pid;

	if (isatty(STDOUT_FILENO) && (getenv("DISPLAY") || getenv("WAYLAND_DISPLAY")))
		(void)spawn_start(&spawn, &pid);
}

static void url_show(const struct emactl *emactl, char *url)
{
	if (emactl->is_json)
		output_answer(emactl, json_pack("{s:o}", "url", answer_text(url)));
	else
		puts(url);
	fflush(stdout);
	browser_open(url);
}

/* Chooses the first address at which browsers can connect, else the path of a socket; "": there is neither. */
static void place_choose(const char *list, char *place, size_t capacity)
{
	*place = '\0';
	for (; *list; list += strspn(list, " ")) {
		const size_t bytes = strcspn(list, " ");

		if (!*place || (*place == '/' && *list != '/'))
			snprintf(place, capacity, "%.*s", (int)bytes, list);
		list += bytes;
	}
}

static void address_show(const struct emactl *emactl, const char *address)
{
	const bool is_any = strncmp(address, "0.0.0.0:", 8) == 0 || strncmp(address, "[::]:", 5) == 0;
	char *daemon = url_complete(emactl->url, NULL), url[512];
	const char *host = daemon ? strstr(daemon, "tcp://") : NULL;

	/* The daemon listens at all addresses of its host, so also at the one by which emactl has found it. */
	if (is_any && host)
		snprintf(url, sizeof(url), "http://%.*s%s/", (int)(strrchr(host, ':') - host - 6), host + 6, strrchr(address, ':'));
	else if (is_any)
		snprintf(url, sizeof(url), "http://127.0.0.1%s/", strrchr(address, ':'));
	else
		snprintf(url, sizeof(url), "http://%s/", address);
	free(daemon);
	output_note(emactl, "In a browser on the daemon's host, the page shows the runs that you may read. If it asks "
			    "for a password, enter the first line of the file that http-token-file= names in emad.conf.");
	url_show(emactl, url);
}

static int path_show(const struct emactl *emactl, const char *path)
{
	const char *port_text = emactl->values[PAGE_PORT];
	struct emad_client *client;
	uint64_t wanted = 0;
	int listener, status = 0, code;
	uint16_t port;
	char url[64];

	if (port_text)
		status = arguments_number(emactl, "--port", port_text, (const uint64_t[2]){1, UINT16_MAX}, &wanted);
	if (status)
		return status;
	code = http_forward_listen((uint16_t)wanted, &listener, &port);
	if (code)
		return output_error(emactl, code, "cannot listen at 127.0.0.1:%d: %s", (int)wanted, strerrordesc_np(-code));
	status = ask_connect(emactl, &client);
	if (status) {
		close(listener);
		return status;
	}
	snprintf(url, sizeof(url), "http://127.0.0.1:%d/", port);
	output_note(emactl, "Serving the page, only for you, until you press Ctrl-C.");
	url_show(emactl, url);
	http_forward(listener, path, client);
	return 0;
}

static int page_run(struct emactl *emactl)
{
	const char *list;
	json_t *answer;
	char place[256], jobs[64];
	int status = ask_json(emactl, emad_status_json, &answer);

	if (status)
		return status;
	list = json_string_value(json_object_get(answer, "http_listen"));
	/* An address shows one daemon's live runs. Forwarding to the private socket shows those of all jobs. */
	user_daemons_describe(emactl, jobs, sizeof(jobs));
	if (list && jobs[0] && strchr(list, '/'))
		snprintf(place, sizeof(place), "%.*s", (int)strcspn(strchr(list, '/'), " "), strchr(list, '/'));
	else
		place_choose(list ? list : "", place, sizeof(place));
	json_decref(answer);
	if (place[0] == '/')
		return path_show(emactl, place);
	if (!place[0])
		return output_error(emactl, EMAD_EAWAY,
		                    "the daemon's web page is off, but %s works without it. To turn it on, the "
		                    "daemon's administrator sets http-listen=127.0.0.1:9464 under [http] in its "
		                    "configuration, /etc/emad/emad.conf for the service, and restarts it",
		                    emactl_command(emactl, "top", NULL, NULL).quoted);
	address_show(emactl, place);
	return 0;
}

const struct command COMMAND_PAGE = {
	.name = "page",
	.arguments = "",
	.summary = "open the daemon's web page",
	.text = "Prints the address of a page that shows models, EMAs and their drift during training, and opens it where\n"
		"there is a desktop. From another machine, forward the port: 'ssh -L 8000:127.0.0.1:8000 HOST emactl page\n"
		"--port 8000'.\n"
		"\nA per-user daemon serves its page on a private socket. emactl forwards your browser to it, and nobody\n"
		"else's, until you press Ctrl-C. A system daemon has a page if http-listen= is set.\n"
		"\nJSON: one object: url.\n",
	.options = PAGE_OPTIONS,
	.examples = "  emactl page\n"
		    "  emactl page --port 8000\n",
	.exits = "  0   the address was printed\n"
		 "  69  the daemon cannot be reached, or serves no page\n"
		 "  74  the port is in use\n",
	.run = page_run,
};

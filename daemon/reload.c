/*
 * Comparing two configurations, and going from one to the other. See reload.h.
 */
#include "daemon/reload.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/config/config_text.h"
#include "daemon/http_server.h"
#include "daemon/io/common/work_queue.h"
#include "daemon/io/descriptors.h"
#include "daemon/io/memory/memory.h"
#include "daemon/io/store/files.h"
#include "daemon/sockets.h"
#include "daemon/time_now.h"
#include "daemon/timers.h"

/* Says what has come of reading the settings again. */
static void outcome_say(struct daemon_log *daemon_log, enum event_severity severity, const char *text)
{
	daemon_log_say_of(daemon_log, EVENT_CONFIGURATION_RELOADED, severity, text);
}

/* Says the faults, or doubts, that the list has room for. Returns how many. */
static uint32_t reasons_say(const struct config_faults *faults, enum event_severity severity, struct daemon_log *daemon_log)
{
	uint32_t shown = faults->count < CONFIG_FAULT_COUNT_MAX ? faults->count : CONFIG_FAULT_COUNT_MAX;

	for (uint32_t i = 0; i < shown; i++)
		daemon_log_say(daemon_log, severity, faults->reasons[i].text);
	return shown;
}

static void faults_say(const struct config_faults *faults, struct daemon_log *daemon_log)
{
	char text[160];
	uint32_t shown = reasons_say(faults, EVENT_ERROR, daemon_log);

	snprintf(text, sizeof text, "the configuration was not reloaded: it has %" PRIu32 " error%s%s", faults->count,
	         faults->count == 1 ? "" : "s", shown < faults->count ? "; the first ones are logged above" : "");
	outcome_say(daemon_log, EVENT_ERROR, text);
}

static void difference_say(const struct config *before, const struct config *after, int index,
                           struct daemon_log *daemon_log)
{
	const struct config_key *key = &config_keys[index];
	char was[200], is[200], origin[CONFIG_PATH_BYTES_MAX + 32], text[760];

	(void)config_format(key, before, was, sizeof was);
	(void)config_format(key, after, is, sizeof is);
	config_text_origin(after, &after->origins[index], origin, sizeof origin);
	if (key->reloads)
		snprintf(text, sizeof text, "%s=%s now, '%s' before (%s)", key->name, is, was, origin);
	else
		snprintf(text, sizeof text, "%s=%s (%s) takes effect at the next start; until then it stays '%s'", key->name, is,
		         origin, was);
	daemon_log_say(daemon_log, key->reloads ? EVENT_NOTICE : EVENT_WARNING, text);
}

static void differences_say(const struct config *before, const struct config *after, struct daemon_log *daemon_log)
{
	uint32_t changed = 0;
	char text[160];

	for (int i = 0; i < config_key_count; i++) {
		if (config_is_default(&config_keys[i]) || !config_differs(&config_keys[i], before, after))
			continue;
		difference_say(before, after, i, daemon_log);
		changed++;
	}
	if (before->settings.default_count != after->settings.default_count ||
	    memcmp(before->defaults, after->defaults, sizeof before->defaults) != 0) {
		snprintf(text, sizeof text,
		         "there are now %" PRIu32 " [model PATTERN] sections (%" PRIu32 " before); they apply to "
		         "models that start training from now on",
		         after->settings.default_count, before->settings.default_count);
		daemon_log_say(daemon_log, EVENT_NOTICE, text);
		changed++;
	}
	snprintf(text, sizeof text, "the configuration was reloaded: %" PRIu32 " change%s", changed,
	         changed == 1 ? "" : "s");
	outcome_say(daemon_log, EVENT_NOTICE, text);
}

/* The configuration as it is read on a thread of its own, because users and groups are looked up for it. */
struct reading {
	struct work work;
	const struct options *options;
	struct config *config; /* owned */
	struct config_faults faults;
	struct network_files *network; /* owned; NULL: there is a fault, or why_network */
	struct reason why_network;
};

static void reading_run(void *context, struct work *work)
{
	struct reading *reading = WORK_OWNER(work, struct reading);

	(void)context;
	options_configure(reading->options, reading->config, &reading->faults);
	if (reading->faults.count == 0)
		(void)network_files_read(reading->config, &reading->network, &reading->why_network);
}

static void reading_drop(void *context, struct work *work)
{
	struct reading *reading = WORK_OWNER(work, struct reading);

	(void)context;
	network_files_free(reading->network);
	free(reading->config);
	free(reading);
}

/* Takes the tokens and certificates that were read, and puts the certificates in force. NULL: all stays as it was. */
static struct network_files *network_take(struct daemon *daemon, struct reading *reading)
{
	struct network_files *network = reading->network;
	struct reason *reason = &reading->why_network;
	char text[600];

	if (network && network_files_check(reading->config, network, reason) == 0 &&
	    (!daemon->listening || network_files_same(network, daemon->network) || sockets_secure(daemon, network, reason) == 0))
		return network;
	network_files_free(network);
	snprintf(text, sizeof text, "the configuration was not reloaded: %s", reason->text);
	outcome_say(&daemon->daemon_log, EVENT_ERROR, text);
	return NULL;
}

void reload_warn(struct daemon *daemon)
{
	(void)reasons_say(&daemon->config->doubts, EVENT_WARNING, &daemon->daemon_log);
	if (daemon->network && daemon->network->tokens.doubt.text[0])
		daemon_log_say(&daemon->daemon_log, EVENT_WARNING, daemon->network->tokens.doubt.text);
}

/* Puts a new configuration in force, or says why not. Takes the config, and the files that were read for it. */
static void reconfigure(struct daemon *daemon, struct reading *reading)
{
	struct config *config = reading->config;
	struct network_files *network_before = daemon->network;
	struct config *before = daemon->config;
	struct settings settings = config_settings(config);
	struct network_files *network = network_take(daemon, reading);
	struct instant now = time_now();
	struct reason reason;

	if (!network) {
		free(config);
		return;
	}
	settings.tokens = &network->tokens;
	settings.grows = memory_has_holes(daemon->maker);
	if (settings.segment_count_max > systemd_stored_count_max())
		settings.segment_count_max = systemd_stored_count_max();
	if (descriptors_fit(config, &settings, &reason))
		daemon_log_say(&daemon->daemon_log, EVENT_WARNING, reason.text);
	daemon->connection_count_max = settings.connection_count_max;
	http_server_reconfigure(daemon, config);
	daemon->config = config;
	daemon->network = network;
	if (sockets_reconfigure(daemon, &network_before->tokens) != 0) {
		daemon->network = network_before;
		daemon->config = before;
		network_files_free(network);
		free(config);
		outcome_say(&daemon->daemon_log, EVENT_ERROR,
		            "the configuration was not reloaded: not enough memory for connections-max; lower it");
		return;
	}
	daemon->daemon_log.severity_max = (enum event_severity)config->log_level;
	if (daemon->files)
		files_limit(daemon->files, config->checkpoint_bytes_per_s);
	reload_warn(daemon);
	service_reconfigure(daemon->service, &now, &settings);
	network_files_free(network_before);
	free(before);
}

/* Tells the service manager that the reload is over. */
static void reloaded(struct daemon *daemon)
{
	struct instant now = time_now();
	char text[TIMERS_SUMMARY_BYTES_MAX];

	if (!daemon->listening)
		return;
	service_summary(daemon->service, &now, text, sizeof text);
	daemon_log_reloaded(&daemon->daemon_log, daemon->notifier, text);
}

static void reading_done(void *context, struct work *work)
{
	struct reading *reading = WORK_OWNER(work, struct reading);
	struct daemon *daemon = context;
	struct config *config = reading->config;

	daemon->reloading = false;
	if (reading->faults.count > 0) {
		faults_say(&reading->faults, &daemon->daemon_log);
		free(config);
	} else {
		differences_say(daemon->config, config, &daemon->daemon_log);
		config_keep(config, daemon->config);
		reconfigure(daemon, reading);
	}
	free(reading);
	reloaded(daemon);
	if (daemon->reload_again && !daemon->stopping)
		reload_run(daemon);
}

void reload_run(struct daemon *daemon)
{
	struct reading *reading;
	struct config *config;

	/* The files may have changed since they were read: another reload follows the one under way. */
	daemon->reload_again = daemon->reloading;
	if (daemon->reloading)
		return;
	/* A daemon that is still starting tells the service manager when it is ready, and nothing before. */
	if (daemon->listening)
		systemd_reloading(daemon->notifier);
	reading = calloc(1, sizeof *reading);
	config = calloc(1, sizeof *config);
	if (!reading || !config) {
		outcome_say(&daemon->daemon_log, EVENT_ERROR, "the configuration was not reloaded: not enough memory");
		free(reading);
		free(config);
		reloaded(daemon);
		return;
	}
	*reading = (struct reading){
		.work = {.run = reading_run, .done = reading_done, .drop = reading_drop},
		.options = daemon->options,
		.config = config,
	};
	daemon->reloading = true;
	work_queue_submit(daemon->lookups, &reading->work);
}

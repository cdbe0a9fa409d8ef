/*
 * The daemon: everything put together, and what it remembers of its own course. Only the loop thread uses it, but for the functions
 * that threads call (threads.h).
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <uv.h>

#include "daemon/core/catalog/claim_holder.h"
#include "daemon/core/common/groups.h"
#include "daemon/core/common/turns.h"
#include "daemon/core/config/config.h"
#include "daemon/core/http/web.h"
#include "daemon/core/service/service.h"
#include "daemon/daemon_log.h"
#include "daemon/io/idle_cpus.h"
#include "daemon/io/runtime.h"
#include "daemon/io/state_directory.h"
#include "daemon/io/systemd.h"
#include "daemon/io/users_file.h"
#include "daemon/io/waker.h"
#include "daemon/network_files.h"
#include "daemon/options.h"
#include "daemon/upkeep.h"
#include "proto/wire/status.h"

enum { SIGNALS_WARNING_COUNT = 3 };

struct attach;
struct files;
struct http;
struct memory_maker;
struct transport;
struct work_queue;
struct workers;

struct daemon {
	const struct options *options;
	struct config *config; /* owned; the core borrows from it */
	struct groups groups; /* the groups of peers' users */
	bool groups_changed;  /* the daemon must look anew what each peer may do */
	uv_loop_t loop;
	struct waker wake;
	uv_prepare_t sleep;
	uv_timer_t due, status, drain, watchdog, groups_renewal, unused;
	uv_async_t ending; /* SIGTERM or SIGINT has come */
	uv_signal_t hangup;
	uv_signal_t warnings[SIGNALS_WARNING_COUNT]; /* signals by which a batch system warns of the end */
	struct runtime runtime;
	struct upkeep upkeep;
	struct users_file users; /* only a per-user daemon has it */
	bool ends_unused; /* false: the daemon stays, even if nobody uses it */
	uint64_t asked_ms; /* when the latest request came */
	uint64_t connection_count_max; /* as many as the limit on open files allows */
	char few_files[144];           /* for the status: says that the settings want more; "": they do not */
	struct transport *transport;
	struct attach *attach;
	struct turns turns;     /* whose request is next, on both */
	uv_check_t turns_check; /* gives the turns, when the loop has received all that has come */
	struct memory_maker *maker;
	struct workers *workers;
	struct idle_cpus idle_cpus;
	struct work_queue *lookups; /* of users and groups, also for a reload */
	struct files *files; /* NULL: nothing is kept on disk */
	struct http *http;   /* NULL: nothing is served by HTTP */
	char http_token[WEB_TOKEN_BYTES_MAX + 1];
	char http_listen[ADDRESS_TEXT_BYTES_MAX + 1]; /* the addresses that HTTP has in fact */
	char unreachable[CONFIG_PATH_BYTES_MAX + 64]; /* why other hosts cannot reach the daemon */
	struct service *service;
	struct service_facts facts;
	struct network_files *network; /* owned; the core borrows from it */
	char state_dir[CONFIG_PATH_BYTES_MAX];
	char former_state_dir[PATH_MAX];
	char log_path[PATH_MAX];
	struct state_directory state; /* belongs to the files threads once they run */
	char holder[CLAIMS_HOLDER_BYTES]; /* this daemon in claims; "": no other can use the state directory */
	struct mount_watch {
		uv_poll_t poll;
		int fd; /* -1: mounts are not watched */
		uint64_t mount_id;
		char path[PATH_MAX]; /* of the state directory, without links */
	} mounts;
	char segments_dir[CONFIG_PATH_BYTES_MAX];
	struct systemd_handed handed;
	struct systemd_notifier *notifier; /* owned; NULL: there is no service manager */
	int attach_listener_fd; /* -1: none */
	struct daemon_log daemon_log;
	uint64_t drain_due_ms;
	uint64_t drain_progress; /* of the last updates */
	uint64_t drain_disk_bytes, drain_moved_ms; /* how far the last checkpoints were, and when that last changed */
	bool listening; /* the sockets are there */
	bool reloading;    /* the configuration is being read again */
	bool reload_again; /* the configuration has changed meanwhile, and is read once more */
	bool unkept;       /* the log has said that segments will not be there after a restart */
	bool is_leaving; /* it was asked to end, and stops when its users have exited */
	bool stopping;
	bool hurried; /* a second signal has come: do not wait for snapshots that were accepted */
	bool ends_idle; /* the loop was stopped because nothing was left to do */
	int error;    /* why the running daemon must end */
	struct reason *reason;
};

/*
 * Runs until SIGTERM or SIGINT; at SIGHUP the daemon reads the configuration again by the options. Takes the config. 0 for a
 * clean end; -EIO if a final checkpoint is missing; -EEXIST if another daemon has the runtime directory, or another code if this one
 * could not start. Each comes with a reason.
 */
int daemon_run(const struct options *options, struct config *config, struct reason *reason);

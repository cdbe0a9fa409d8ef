/*
 * Shows how far a copy is, and ends it when a signal comes. See file_progress.h.
 */
#include "client/emactl/terminal/file_progress.h"

#include <errno.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sysexits.h>

/* The signal handler can be reached only through global variables. */
static volatile sig_atomic_t interrupted_by, is_copying;
static struct scratch *volatile scratches;

void file_progress_die(int number)
{
	for (const struct scratch *scratch = scratches; scratch; scratch = scratch->next)
		(void)temporary_remove(scratch->directory.path);
	signal(number, SIG_DFL);
	raise(number);
}

/* A copy ends in order, so that the library removes its file. A second Ctrl-C does not wait for that. */
static void on_interrupt(int number)
{
	/* The other signals often come twice: from timeout(1), or from a shell and its terminal. */
	if (!is_copying || (interrupted_by && number == SIGINT))
		file_progress_die(number);
	interrupted_by = number;
}

static void handlers_install(void)
{
	const struct sigaction action = {.sa_handler = on_interrupt, .sa_flags = SA_RESTART};
	struct sigaction hangup;

	sigaction(SIGINT, &action, NULL);
	sigaction(SIGTERM, &action, NULL);
	/* A command that nohup has started goes on. */
	if (sigaction(SIGHUP, NULL, &hangup) == 0 && hangup.sa_handler != SIG_IGN)
		sigaction(SIGHUP, &action, NULL);
}

int scratch_open(struct scratch *scratch, const char *beside, struct reason *reason)
{
	char real[PATH_MAX];
	struct stat facts;
	int code;

	/* For "out/" or ".", it must not lie within that directory, which is to be replaced. */
	if (stat(beside, &facts) < 0 || !S_ISDIR(facts.st_mode) || !realpath(beside, real))
		snprintf(real, sizeof(real), "%s", beside);
	for (size_t bytes = strlen(real); bytes > 1 && real[bytes - 1] == '/';)
		real[--bytes] = '\0';
	code = temporary_reserve(real, false, &scratch->directory);
	if (!code) {
		scratch->next = scratches;
		scratches = scratch;
		handlers_install();
		code = mkdir(scratch->directory.path, 0700) < 0 ? -errno : 0;
	}
	return code ? reason_set(reason, code, "cannot create a temporary directory for %s: %s", beside, status_text(code)) : 0;
}

struct scratch_path scratch_path(const struct scratch *scratch, const char *name)
{
	struct scratch_path path;

	snprintf(path.text, sizeof(path.text), "%s/%.*s", scratch->directory.path, NAME_MAX, name);
	return path;
}

void scratch_close(struct scratch *scratch)
{
	struct scratch *volatile *link = &scratches;

	temporary_release(&scratch->directory);
	while (*link && *link != scratch)
		link = &(*link)->next;
	if (*link)
		*link = scratch->next;
}

void file_progress_begin(struct file_progress *copying, const struct emactl *emactl)
{
	*copying = (struct file_progress){0};
	progress_begin(&copying->progress, !emactl->is_json && !emactl->is_quiet);
}

/* The library calls this during the copy. Before the first call an interrupt ends the program at once. */
int file_progress_progress(void *context, uint64_t done_bytes, uint64_t total_bytes)
{
	struct file_progress *copying = context;

	if (!is_copying) {
		is_copying = true;
		handlers_install();
	}
	progress_update(&copying->progress, done_bytes, total_bytes);
	return interrupted_by != 0;
}

void file_progress_end(struct file_progress *copying)
{
	progress_end(&copying->progress);
	is_copying = false;
	if (interrupted_by)
		file_progress_die(interrupted_by);
}

int file_progress_error(const struct emactl *emactl, int code)
{
	output_library_error(emactl, code);
	return file_progress_exit_status(code);
}

int file_progress_exit_status(int code)
{
	switch (-code) {
	case ENOENT:
	case ENOTDIR:
	case EISDIR:
	case EACCES:
	case EPERM:
	case EROFS:
	case EEXIST:
	case ELOOP:
	case ENAMETOOLONG:
	case EBUSY:
	case ETXTBSY:
	case ENXIO:
		return EX_CANTCREAT;
	default:
		return output_exit_status(code);
	}
}

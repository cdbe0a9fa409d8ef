/*
 * Shows how far a copy is, and ends it when a signal comes. See file_progress.h.
 */
#include "client/emactl/terminal/file_progress.h"

#include <errno.h>
#include <signal.h>
#include <sysexits.h>

/* The signal that asked the program to end. The signal handler can tell it only through a global variable. */
static volatile sig_atomic_t interrupted_by;

static void on_interrupt(int number)
{
	interrupted_by = number;
}

void file_progress_begin(struct file_progress *copying, const struct emactl *emactl)
{
	*copying = (struct file_progress){0};
	progress_begin(&copying->progress, !emactl->is_json && !emactl->is_quiet);
}

/* The library calls this during the copy. Before the first call an interrupt ends the program at once. */
int file_progress_progress(void *context, uint64_t done_bytes, uint64_t total_bytes)
{
	/* SA_RESETHAND: a second interrupt ends the program without waiting for the library. */
	const struct sigaction action = {.sa_handler = on_interrupt, .sa_flags = SA_RESTART | (int)SA_RESETHAND};
	struct file_progress *copying = context;

	if (!copying->is_started) {
		sigaction(SIGINT, &action, NULL);
		sigaction(SIGTERM, &action, NULL);
		copying->is_started = true;
	}
	progress_update(&copying->progress, done_bytes, total_bytes);
	return interrupted_by != 0;
}

static struct {
	void (*run)(void *context);
	void *context;
} cleanup;

void file_progress_on_interrupt(void (*run)(void *context), void *context)
{
	cleanup.run = run;
	cleanup.context = context;
}

void file_progress_end(struct file_progress *copying, int code)
{
	progress_end(&copying->progress);
	if (code == -ECANCELED && interrupted_by) {
		if (cleanup.run)
			cleanup.run(cleanup.context);
		signal(interrupted_by, SIG_DFL);
		raise(interrupted_by);
	}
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

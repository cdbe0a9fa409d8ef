/*
 * Prints errors with their exit codes, remarks and answers, and notices when standard output cannot be written. See emactl.h.
 */
#include "client/emactl/emactl.h"

#include "client/emactl/terminal/table.h"

#include <errno.h>
#include <poll.h>
#include <stdarg.h>
#include <stdio.h>
#include <string.h>
#include <sysexits.h>
#include <unistd.h>

enum { SENTENCE_BYTES_MAX = 2048 };

/* The exit status of an errno value, which comes from a socket or file that the user named. */
static int errno_exit_status(int error)
{
	switch (error) {
	case ENOENT:
	case ENOTDIR:
	case EISDIR:
		return EX_NOINPUT;
	case EACCES:
	case EPERM:
		return EX_NOPERM;
	case ENOMEM:
	case EMFILE:
	case ENFILE:
		return EX_OSERR;
	case EAGAIN:
	case EBUSY:
	case EINTR:
	case ECANCELED:
	case ETIMEDOUT:
		return EX_TEMPFAIL;
	default:
		return EX_IOERR;
	}
}

int output_exit_status(int code)
{
	switch (code) {
	case 0:
		return EX_OK;
	case EMAD_EARGUMENT:
	case EMAD_ENAME:
		return EX_USAGE;
	case EMAD_ELIMIT:
	case EMAD_EMANIFEST:
	case EMAD_ESCHEDULE:
	case EMAD_EPROFILE:
	case EMAD_EEXISTS:
	case EMAD_EREFUSED:
	case EMAD_ECORRUPT:
		return EX_DATAERR;
	case EMAD_ENOMODEL:
	case EMAD_ENOPROFILE:
	case EMAD_ENOVERSION:
		return EX_NOINPUT;
	case EMAD_EAWAY:
	case EMAD_ESHUTDOWN:
		return EX_UNAVAILABLE;
	case EMAD_EFORKED:
	case EMAD_EINTERNAL:
		return EX_SOFTWARE;
	case EMAD_EMEMORY:
		return EX_OSERR;
	case EMAD_ETIMEOUT:
	case EMAD_EBUSY:
	case EMAD_EREVOKED:
	case EMAD_EFENCED:
		return EX_TEMPFAIL;
	case EMAD_EPROTOCOL:
	case EMAD_EVERSION:
		return EX_PROTOCOL;
	default:
		return code < 0 && code > EMAD_EPROTOCOL ? errno_exit_status(-code) : EX_SOFTWARE;
	}
}

/* Writes a value as one line on standard error, and frees it. */
static void json_line_write(json_t *value)
{
	if (value)
		answer_write(value, stderr);
	fputc('\n', stderr);
	json_decref(value);
}

int output_error(const struct emactl *emactl, int code, const char *format, ...)
{
	char sentence[SENTENCE_BYTES_MAX];
	va_list arguments;

	va_start(arguments, format);
	vsnprintf(sentence, sizeof(sentence), format, arguments);
	va_end(arguments);
	if (emactl->is_json) {
		json_line_write(json_pack("{s:{s:i, s:s, s:o}}", "error", "code", code, "name", emad_code_name(code), "message",
		                          answer_text(sentence)));
	} else {
		fputs("emactl: ", stderr);
		table_write_safe(stderr, sentence);
		fputc('\n', stderr);
	}
	return output_exit_status(code);
}

int output_library_error(const struct emactl *emactl, int code)
{
	const char *sentence = emad_error();

	return output_error(emactl, code, "%s", *sentence ? sentence : emad_code_name(code));
}

void output_note(const struct emactl *emactl, const char *format, ...)
{
	char sentence[SENTENCE_BYTES_MAX];
	va_list arguments;

	if (emactl->is_quiet || emactl->is_json)
		return;
	va_start(arguments, format);
	vsnprintf(sentence, sizeof(sentence), format, arguments);
	va_end(arguments);
	table_write_safe(stderr, sentence);
	fputc('\n', stderr);
}

void output_warning(const struct emactl *emactl, const char *format, ...)
{
	char sentence[SENTENCE_BYTES_MAX];
	va_list arguments;

	va_start(arguments, format);
	vsnprintf(sentence, sizeof(sentence), format, arguments);
	va_end(arguments);
	if (emactl->is_json && !emactl->is_quiet)
		json_line_write(json_pack("{s:{s:o}}", "warning", "message", answer_text(sentence)));
	else
		output_note(emactl, "%s", sentence);
}

int output_answer(const struct emactl *emactl, json_t *answer)
{
	if (!answer)
		return output_error(emactl, -ENOMEM, "not enough memory to print the answer");
	answer_write(answer, stdout);
	putchar('\n');
	json_decref(answer);
	return 0;
}

/* Whether the other end of a pipe or socket is gone. */
static bool reader_is_gone(void)
{
	struct pollfd descriptor = {.fd = STDOUT_FILENO, .events = POLLOUT};

	return poll(&descriptor, 1, 0) == 1 && (descriptor.revents & (POLLERR | POLLHUP));
}

bool output_is_broken(void)
{
	return ferror(stdout) || reader_is_gone();
}

int output_finish(const struct emactl *emactl, int exit_status)
{
	int error = 0;

	errno = 0;
	if (fflush(stdout) != 0)
		error = errno;
	if ((!error && !ferror(stdout)) || error == EPIPE || reader_is_gone())
		return exit_status;
	if (!error)
		error = EIO;
	output_error(emactl, -error, "cannot write to standard output: %s", strerrordesc_np(error));
	return exit_status ? exit_status : EX_IOERR;
}

void output_warnings(const struct emactl *emactl, const char *lines)
{
	while (*lines) {
		const size_t bytes = strcspn(lines, "\n");

		output_warning(emactl, "%s%.*s", emactl->is_json ? "" : "warning: ", (int)bytes, lines);
		lines += bytes + (lines[bytes] == '\n');
	}
}

/*
 * Reads and writes the journal of a search. See tune_journal.h.
 */
#include "client/sums/tune_journal.h"

#include "client/files/input_file.h"
#include "proto/system/filesystem.h"
#include "proto/util/number.h"

#include <errno.h>
#include <math.h>
#include <string.h>
#include <sys/file.h>
#include <unistd.h>

int tune_journal_open(const char *path, bool restart, FILE **ret_journal, struct reason *reason)
{
	FILE *journal = fopen(path, "a+e");
	int code = 0;

	if (!journal)
		return reason_set(reason, -errno, "cannot open %s: %s", input_file_name(path), status_text(-errno));
	if (filesystem_lock(fileno(journal), LOCK_EX | LOCK_NB) < 0 && errno == EWOULDBLOCK)
		code = reason_set(reason, -EBUSY,
				  "the same search is already running: another process has locked %s. Wait for that "
				  "process, or stop it",
				  input_file_name(path));
	else if (restart && ftruncate(fileno(journal), 0) < 0)
		code = reason_set(reason, -errno, "cannot truncate %s: %s", input_file_name(path), status_text(-errno));
	if (code) {
		fclose(journal);
		return code;
	}
	rewind(journal);
	*ret_journal = journal;
	return 0;
}

bool tune_journal_read(FILE *journal, double *ret_std, double *ret_value)
{
	char line[4 * NUMBER_BYTES_MAX], std[NUMBER_BYTES_MAX], value[NUMBER_BYTES_MAX], end;

	while (fgets(line, sizeof(line), journal)) {
		if (sscanf(line, "%39s %39s%c", std, value, &end) == 3 && end == '\n' && number_parse(std, ret_std) &&
		    number_parse(value, ret_value) && isfinite(*ret_value))
			return true;
		/* The next result must not complete a partial line. */
		if (feof(journal)) {
			fputs(" (incomplete)\n", journal);
			break;
		}
	}
	return false;
}

int tune_journal_append(FILE *journal, double std, double value, struct reason *reason)
{
	char std_text[NUMBER_BYTES_MAX], value_text[NUMBER_BYTES_MAX];

	number_format(std, std_text);
	number_format(value, value_text);
	if (fprintf(journal, "%s %s\n", std_text, value_text) < 0 || fflush(journal) != 0 || fdatasync(fileno(journal)) < 0)
		return reason_set(reason, -errno,
				  "cannot record the result of a trial: %s. Check free disk space",
				  status_text(-errno));
	return 0;
}

int tune_journal_clear(FILE *journal, struct reason *reason)
{
	if (fflush(journal) != 0 || ftruncate(fileno(journal), 0) < 0)
		return reason_set(reason, -errno,
				  "cannot discard the results of earlier trials: %s. Check the permissions of the "
				  "search's directory",
				  status_text(-errno));
	return 0;
}

/*
 * Checks the open file rather than its path, so that nobody can exchange it in between. See secret_file.h.
 */
#include "proto/system/secret_file.h"

#include "proto/util/shell_word.h"

#include <errno.h>
#include <fcntl.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { FILE_BYTES_MAX = 1024 * 1024 };

/* Returns 0, or an error whose reason continues a sentence that begins with the file's name. */
static int contents_read(int fd, const char *path, enum secret_rule rule, char *text, struct reason *reason)
{
	struct stat status;
	size_t used = 0;
	ssize_t count;

	if (fstat(fd, &status) != 0)
		return -errno;
	if (rule != SECRET_ANY && !S_ISREG(status.st_mode))
		return reason_set(reason, STATUS_EARGUMENT, "must be a regular file");
	if (rule == SECRET_PRIVATE && status.st_mode & S_IRWXO)
		return reason_set(reason, STATUS_EARGUMENT,
				  "can be read or written by everybody (mode %04o): run 'chmod o= %s'",
				  status.st_mode & 07777U, shell_word(path).text);
	do {
		count = read(fd, text + used, FILE_BYTES_MAX + 1 - used);
		used += count > 0 ? (size_t)count : 0;
	} while (count > 0 || (count < 0 && errno == EINTR));
	if (count < 0)
		return -errno;
	if (used == 0 || used > FILE_BYTES_MAX)
		return reason_set(reason, STATUS_EARGUMENT, "%s", used ? "is larger than 1 MiB" : "is empty");
	if (memchr(text, '\0', used))
		return reason_set(reason, STATUS_EARGUMENT, "is not a text file: save it as ASCII or UTF-8");
	text[used] = '\0';
	return 0;
}

int secret_file_read(const char *setting, const char *path, enum secret_rule rule, char **ret_text,
		     struct reason *reason)
{
	const int fd = open(path, O_RDONLY | O_CLOEXEC | O_NOCTTY | (rule == SECRET_ANY ? 0 : O_NONBLOCK));
	struct reason why = {""};
	char *text = NULL;
	int code = fd < 0 ? -errno : 0;

	if (code == 0) {
		text = malloc(FILE_BYTES_MAX + 1);
		code = text ? contents_read(fd, path, rule, text, &why) : -ENOMEM;
		close(fd);
	}
	if (code == 0) {
		*ret_text = text;
		return 0;
	}
	free(text);
	if (code == STATUS_EARGUMENT)
		return reason_set(reason, code, "%s=%s %s", setting, path, why.text);
	return reason_set(reason, code, "%s=%s cannot be read: %s", setting, path, strerrordesc_np(-code));
}

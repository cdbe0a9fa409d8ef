/*
 * Runs the Python package to read a file of another library. See foreign_file.h.
 */
#include "client/emactl/files/foreign_file.h"

#include "client/connection/spawn.h"
#include "client/emad.h"
#include "proto/util/name.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <sys/wait.h>
#include <unistd.h>

/* Python looks for no modules in the current folder, because it may hold a stranger's files. */
static const char PROGRAM[] = "import importlib, sys; sys.path[:] = [folder for folder in sys.path if folder]; "
			      "sys.exit(importlib.import_module(sys.argv.pop(1)).main())";

static const char INSTALL[] =
	"reading this file needs emad's Python package and PyTorch, which python3 does not find: " FOREIGN_FILE_INSTALL;

/*
 * PyTorch's own files begin as zip archives do, or as pickles of protocol 2 and later. The size of a safetensors header may look
 * like the latter, but JSON follows it.
 */
bool foreign_file_is_pickled(const char *path)
{
	uint8_t first[9] = {0};
	struct stat facts;
	FILE *file = stat(path, &facts) == 0 && S_ISREG(facts.st_mode) ? fopen(path, "re") : NULL;
	size_t count = file ? fread(first, 1, sizeof(first), file) : 0;

	if (file)
		fclose(file);
	return count >= 4 && first[8] != '{' &&
	       (memcmp(first, "PK\3\4", 4) == 0 || (first[0] == 0x80 && first[1] >= 2 && first[1] <= 5));
}

bool foreign_file_is_part(const char *path)
{
	static const char DIGITS[] = "0123456789";
	const char *name = strrchr(path, '/') ? strrchr(path, '/') + 1 : path, *of = strstr(name, "-of-"), *count;

	if (!of || of - name < 5 || strspn(of - 5, DIGITS) != 5)
		return false;
	count = of + strlen("-of-");
	/* Parts have numbers of five digits or more: "fold-1-of-5" is the file of another training. */
	return strspn(count, DIGITS) >= 5 && count[strspn(count, DIGITS)] == '.' && strtoul(count, NULL, 10) > 1;
}

bool foreign_file_is(const char *path)
{
	struct stat facts;

	if (stat(path, &facts) != 0)
		return false;
	return S_ISDIR(facts.st_mode) || foreign_file_is_part(path) || name_ends(path, ".json") || foreign_file_is_pickled(path);
}

static int not_started(struct foreign_file *file, int code)
{
	file->reader = 0;
	foreign_file_close(file);
	snprintf(file->sentence, sizeof(file->sentence), "%s%s", code == -ENOENT ? INSTALL :
	         "python3 cannot be started to read this file: ",
	         code == -ENOENT ? "" : strerrordesc_np(-code));
	return code == -ENOENT ? -EOPNOTSUPP : code;
}

int foreign_file_start(struct foreign_file *file, const char *const *words, size_t word_count, int *ret_fd)
{
	const char *python = getenv("EMAD_PYTHON");
	const char **arguments = calloc(word_count + 4, sizeof(*arguments));
	int ends[2], code;

	*file = (struct foreign_file){.said = tmpfile()};
	if (!arguments || !file->said || pipe2(ends, O_CLOEXEC) != 0) {
		code = arguments ? -errno : -ENOMEM;
		free(arguments);
		return not_started(file, code);
	}
	arguments[0] = python && python[0] ? python : "python3";
	arguments[1] = "-c";
	arguments[2] = PROGRAM;
	memcpy(arguments + 3, words, word_count * sizeof(*words));
	code = spawn_start(&(struct spawn){arguments[0], arguments, .fds = {SPAWN_NULL, ends[1], fileno(file->said)},
					   .fd_count = 3},
			   &file->reader);
	free(arguments);
	close(ends[1]);
	if (code) {
		close(ends[0]);
		return not_started(file, code);
	}
	*ret_fd = ends[0];
	return 0;
}

int foreign_file_begin(struct foreign_file *file, const char *path, const char *key, const char *prefix, int *ret_fd)
{
	const char *const words[] = {"emad.migrate", "--to", "safetensors", "--output", "-", "--key", key ? key : "",
	                             "--strip", prefix ? prefix : "", "--", path};

	return foreign_file_start(file, words, sizeof(words) / sizeof(words[0]), ret_fd);
}

/*
 * Takes the last line that the package has printed under its name. If the package has failed, any last line counts, because a
 * traceback ends with its error. What libraries print at exit does not replace the package's own line.
 */
static void sentence_take(struct foreign_file *file, bool has_failed)
{
	static const char NAME[] = "emad.migrate: ";
	char line[sizeof(file->sentence)];
	bool begins = true; /* false: this is the rest of a line that is too long */
	bool takes_any = has_failed;

	rewind(file->said);
	while (fgets(line, sizeof(line), file->said)) {
		const bool is_ours = strncmp(line, NAME, strlen(NAME)) == 0, ends = strchr(line, '\n') != NULL;

		line[strcspn(line, "\n")] = '\0';
		if (is_ours || strstr(line, "Traceback (most recent call last)"))
			takes_any = has_failed && !is_ours;
		if (begins && line[0] != '\0' && (is_ours || takes_any))
			strcpy(file->sentence, is_ours ? line + strlen(NAME) : line);
		begins = ends;
	}
}

int foreign_file_end(struct foreign_file *file)
{
	static const char *const PACKAGES[] = {"No module named 'emad", "No module named 'torch'", "No module named 'safetensors'",
	                                       "No module named 'numpy'"};
	int status = 0;

	if (!file->reader)
		return 0;
	while (waitpid(file->reader, &status, 0) < 0 && errno == EINTR)
		continue;
	file->reader = 0;
	sentence_take(file, status != 0);
	if (status == 0)
		return 0;
	for (size_t i = 0; i < sizeof(PACKAGES) / sizeof(PACKAGES[0]); i++) {
		if (strstr(file->sentence, PACKAGES[i])) {
			strcpy(file->sentence, INSTALL);
			return -EOPNOTSUPP;
		}
	}
	if (file->sentence[0] == '\0')
		strcpy(file->sentence,
		       "python3 was killed while it read the file: check that the host has enough free memory");
	return EMAD_ECORRUPT;
}

void foreign_file_close(struct foreign_file *file)
{
	if (file->reader) {
		kill(file->reader, SIGTERM);
		(void)foreign_file_end(file);
	}
	if (file->said)
		fclose(file->said);
	file->said = NULL;
}

/*
 * Finds the segments that earlier daemons have left: descriptors that the service manager kept, and files. See memory.h.
 */
#include "daemon/io/memory/memory.h"

#include <errno.h>
#include <stdarg.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "daemon/io/memory/memory_inner.h"
#include "daemon/io/memory/memory_segment.h"

struct finding {
	struct memory_maker *maker;
	struct memory_found found;
	uint32_t capacity;
	struct reason *reason;
};

static void say(const struct memory_maker *maker, const char *format, ...) __attribute__((format(printf, 2, 3)));

static void say(const struct memory_maker *maker, const char *format, ...)
{
	char text[768];
	va_list arguments;

	va_start(arguments, format);
	(void)sentence_print(text, sizeof text, format, arguments);
	va_end(arguments);
	maker->options.say(maker->options.context, EVENT_WARNING, text);
}

static bool is_known(const struct memory_found *found, uint64_t segment)
{
	for (uint32_t i = 0; i < found->count; i++)
		if (found->segments[i].segment == segment)
			return true;
	return false;
}

static int finding_append(struct finding *finding, const struct memory *memory)
{
	struct memory_found *found = &finding->found;

	if (found->count == finding->capacity) {
		uint32_t capacity = finding->capacity ? 2 * finding->capacity : 64;
		struct memory *segments = reallocarray(found->segments, capacity, sizeof *segments);

		if (!segments)
			return reason_set(finding->reason, -ENOMEM, "not enough memory to start");
		found->segments = segments;
		finding->capacity = capacity;
	}
	found->segments[found->count++] = *memory;
	found->bytes += memory->bytes;
	return 0;
}

/* Takes a descriptor. Says if it cannot be used, and removes the segment. -errno if this process lacks something: nothing is lost. */
static int finding_add(struct finding *finding, const char *name, int fd, bool is_file)
{
	struct memory_maker *maker = finding->maker;
	struct reason detail;
	struct memory memory;
	uint64_t segment;
	int code;

	if (!memory_segment_identity(name, &segment)) {
		say(maker,
		    "ignoring the unknown file descriptor '%.200s' that the service manager passed; no action is "
		    "needed",
		    name);
		close(fd);
		return 0;
	}
	if (is_known(&finding->found, segment)) {
		say(maker,
		    "the previous daemon's shared memory segment %s was found twice: the duplicate is ignored, and "
		    "no action is needed", name);
		close(fd);
		return 0;
	}
	code = memory_segment_take(fd, segment, !is_file, &memory, &detail);
	if (code == STATUS_ECORRUPT) {
		say(maker,
		    "a model may have lost its updates since its last checkpoint, so check each model's step. Cause: "
		    "shared memory segment %s, left by an earlier daemon%s%.200s, cannot be used and is removed: %s",
		    name,
		    is_file ? " in " : "", is_file ? maker->directory.path : "", detail.text);
		memory_forget(maker, name);
		return 0;
	}
	if (code)
		return reason_set(finding->reason, code,
				  "cannot recover the previous daemon's EMAs, because shared memory segment %s "
				  "cannot be taken over: %.400s",
				  name,
		                  detail.text);
	code = finding_append(finding, &memory);
	if (code) {
		memory_segment_close(&memory);
		return code;
	}
	finding->found.file_count += is_file;
	/* The maker's thread fetches the pages, so that the loop need not wait. Not if there is a hole: it would be filled, too. */
	if (memory.hole_bytes == 0)
		(void)memory_pass(maker, SEGMENT_JOB_ADOPT, &memory);
	return 0;
}

static int on_found(void *context, const char *name, int fd)
{
	return finding_add(context, name, fd, true);
}

static void on_strange(void *context, const char *name, const struct reason *reason)
{
	const struct memory_maker *maker = ((struct finding *)context)->maker;

	say(maker, "'%.200s/%.200s' is ignored: %.200s. Keep other files out of the daemon's --segments-dir",
	    maker->directory.path, name, reason->text);
}

int memory_find(struct memory_maker *maker, const struct memory_kept *kept, uint32_t kept_count,
                struct memory_found *ret_found, struct reason *reason)
{
	struct finding finding = { .maker = maker, .reason = reason };
	const struct memory_directory_reader reader = { &finding, on_found, on_strange };
	int code = 0;

	for (uint32_t i = 0; i < kept_count; i++) {
		if (code)
			close(kept[i].fd);
		else
			code = finding_add(&finding, kept[i].name, kept[i].fd, false);
	}
	if (code == -EMFILE)
		code = memory_segment_files_short(kept_count, reason);
	if (!code && maker->directory.fd >= 0)
		code = memory_directory_read(&maker->directory, &reader, reason);
	if (!code) {
		*ret_found = finding.found;
		return 0;
	}
	/* After a failure all segments stay where they are kept. */
	for (uint32_t i = 0; i < finding.found.count; i++)
		if (!memory_pass(maker, SEGMENT_JOB_CLOSE, &finding.found.segments[i]))
			memory_segment_close(&finding.found.segments[i]);
	free(finding.found.segments);
	return code;
}

/*
 * See copy_item.h.
 */
#include "client/emactl/copy/copy_item.h"

#include "client/stored/stored_node.h"
#include "proto/format/image.h"
#include "proto/format/safetensors.h"
#include "proto/wire/layout.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

enum { CHUNK_BYTES = 1 << 20 };

struct file_copy {
	const struct copy_item *item;
	const char *model;
	char path[PATH_MAX];
	struct input_file *from;
	int to;
	uint64_t bytes, header_bytes;
	uint8_t *header;   /* owned; a chunk lies behind it */
	uint64_t checksum; /* that the source must have; then that of the copy */
	struct layout_sum *read_sum, *written_sum;
};

static int unwritable(const char *path, struct reason *reason)
{
	const int code = -errno;

	return reason_set(reason, code, "cannot write %s: %s", path, status_text(code));
}

static int damaged(const struct file_copy *copy, struct reason *reason)
{
	return reason_set(reason, STATUS_ECORRUPT, "%s is damaged, so the run was not copied", copy->item->path);
}

static int bytes_write(int fd, const void *bytes, size_t count, uint64_t offset)
{
	for (size_t at = 0; at < count;) {
		const ssize_t done = pwrite(fd, (const uint8_t *)bytes + at, count - at, (off_t)(offset + at));

		if (done < 0)
			return -1;
		at += (size_t)done;
	}
	return 0;
}

static int header_read(struct file_copy *copy, struct reason *reason)
{
	uint8_t size[SAFETENSORS_SIZE_BYTES];
	const int code = input_file_read(copy->from, 0, size, sizeof(size), reason);

	if (code)
		return code;
	copy->header_bytes = image_data_offset(size);
	if (copy->header_bytes < sizeof(size) || copy->header_bytes > copy->bytes ||
	    copy->header_bytes > SAFETENSORS_HEADER_BYTES_MAX)
		return damaged(copy, reason);
	copy->header = malloc(copy->header_bytes + CHUNK_BYTES);
	return copy->header ? input_file_read(copy->from, 0, copy->header, copy->header_bytes, reason) : -ENOMEM;
}

static int tensors_copy(struct file_copy *copy, struct copy_meter *meter, struct reason *reason)
{
	uint8_t *chunk = copy->header + copy->header_bytes;

	for (uint64_t at = copy->header_bytes; at < copy->bytes; at += CHUNK_BYTES) {
		const size_t count = copy->bytes - at < CHUNK_BYTES ? copy->bytes - at : CHUNK_BYTES;
		const int code = *meter->signal ? -EINTR : input_file_read(copy->from, at, chunk, count, reason);

		if (code)
			return code;
		layout_sum_add(copy->read_sum, chunk, count);
		layout_sum_add(copy->written_sum, chunk, count);
		if (bytes_write(copy->to, chunk, count, at) != 0)
			return unwritable(copy->path, reason);
		/* The disk works while the next chunks are read. The fsync reports what fails. */
		(void)sync_file_range(copy->to, (off_t)at, (off_t)count, SYNC_FILE_RANGE_WRITE);
		meter->done_bytes += count;
		progress_update(&meter->progress, meter->done_bytes, meter->total_bytes);
	}
	return 0;
}

/* How many bytes of the header its checksum covers. That is 0 for a snapshot of an earlier release, which has none. */
static uint64_t covered_bytes(const struct file_copy *copy, uint64_t *ret_checksum)
{
	return copy->item->manifest ? copy->header_bytes
				    : image_checksum_find(copy->header, copy->header_bytes, ret_checksum);
}

static int contents_copy(struct file_copy *copy, struct copy_meter *meter, struct reason *reason)
{
	uint64_t covered = covered_bytes(copy, &copy->checksum), expected = copy->checksum, found;
	int code;

	layout_sum_add(copy->read_sum, copy->header, covered);
	if (!image_header_rename(copy->header, copy->header_bytes, copy->model))
		return reason_set(reason, STATUS_ENAME,
				  "the run's files have no room for so long a name: choose a shorter one");
	covered = covered_bytes(copy, &expected);
	layout_sum_add(copy->written_sum, copy->header, covered);
	code = tensors_copy(copy, meter, reason);
	found = layout_sum_end(copy->read_sum);
	copy->checksum = layout_sum_end(copy->written_sum);
	copy->read_sum = copy->written_sum = NULL;
	if (code || (covered > 0 && found != expected))
		return code ? code : damaged(copy, reason);
	if (covered > 0 && !copy->item->manifest)
		image_checksum_replace(copy->header, covered, copy->checksum);
	if (bytes_write(copy->to, copy->header, copy->header_bytes, 0) != 0 || fsync(copy->to) != 0)
		return unwritable(copy->path, reason);
	return 0;
}

static int file_copy_run(struct file_copy *copy, struct copy_meter *meter, struct reason *reason)
{
	int code;

	copy->to = open(copy->path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
	if (copy->to < 0)
		return unwritable(copy->path, reason);
	copy->read_sum = layout_sum_begin();
	copy->written_sum = layout_sum_begin();
	code = copy->read_sum && copy->written_sum ? header_read(copy, reason) : -ENOMEM;
	if (!code)
		code = contents_copy(copy, meter, reason);
	if (close(copy->to) != 0 && !code)
		code = unwritable(copy->path, reason);
	(void)layout_sum_end(copy->read_sum);
	(void)layout_sum_end(copy->written_sum);
	free(copy->header);
	return code;
}

int copy_text_write(const char *directory, const char *name, const char *text, struct reason *reason)
{
	char path[PATH_MAX];
	int code = 0, fd;

	(void)snprintf(path, sizeof(path), "%s/%s", directory, name);
	fd = open(path, O_WRONLY | O_CREAT | O_EXCL | O_CLOEXEC, 0600);
	if (fd < 0 || bytes_write(fd, text, strlen(text), 0) != 0 || fsync(fd) != 0)
		code = unwritable(path, reason);
	if (fd >= 0)
		(void)close(fd);
	return code;
}

static int manifest_write(struct copy_item *item, const char *directory, const char *model,
			  const struct generation_file *files, struct reason *reason)
{
	size_t bytes = 0;
	char *text = NULL;
	int code;

	/* A run that somebody has given a name does not expire. */
	if (strcmp(model, item->summary.model) != 0)
		(void)json_object_set_new(item->manifest, "unnamed", json_false());
	(void)json_object_del(item->manifest, "files");
	(void)json_object_del(item->manifest, "checksum");
	if (json_object_set_new(item->manifest, "model", json_string(model)) == 0)
		bytes = json_dumpb(item->manifest, NULL, 0, JSON_COMPACT);
	if (bytes > 0)
		text = malloc(bytes + GENERATION_END_BYTES_MAX);
	if (!text || json_dumpb(item->manifest, text, bytes, JSON_COMPACT) != bytes) {
		free(text);
		return -ENOMEM;
	}
	(void)generation_text_end(text, bytes - strlen("}"), files, item->summary.file_count);
	code = copy_text_write(directory, "manifest.json", text, reason);
	free(text);
	return code || !item->is_marked ? code : copy_text_write(directory, "keep", "", reason);
}

int copy_item_write(struct copy_item *item, const char *directory, const char *model, struct copy_meter *meter,
		    struct reason *reason)
{
	struct generation_file files[PROFILE_COUNT_MAX];
	char name[GENERATION_FILE_NAME_BYTES];

	for (uint32_t f = 0; f < item->summary.file_count; f++) {
		struct file_copy copy = {
			.item = item,
			.model = model,
			.from = &item->files[f],
			.bytes = item->files[f].file_bytes,
			.checksum = item->summary.files[f].checksum,
		};
		int code;

		generation_file_name(item->summary.files[f].profile, name);
		(void)snprintf(copy.path, sizeof(copy.path), "%s/%s", directory,
			       item->manifest ? name : path_name(item->path));
		code = file_copy_run(&copy, meter, reason);
		if (code)
			return code;
		files[f] = (struct generation_file){item->summary.files[f].profile, copy.bytes, copy.checksum};
	}
	return item->manifest ? manifest_write(item, directory, model, files, reason) : 0;
}

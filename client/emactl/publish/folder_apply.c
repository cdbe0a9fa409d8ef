/*
 * Writes each file once, adding all differences to the old bytes chunk by chunk. See folder_apply.h.
 */
#include "client/emactl/publish/folder_apply.h"

#include "client/emactl/files/new_folder.h"
#include "client/emactl/files/packing.h"
#include "client/emactl/files/tensor_checksum.h"
#include "client/emactl/files/weights_file.h"
#include "client/emactl/files/weights_folder.h"
#include "client/emactl/publish/published.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static const char STATE_FOLDER[] = ".weight_sync", STATE[] = ".weight_sync/state.json";
enum { CHUNK_BYTES = 1024 * 1024, TRIMMED_COUNT_MAX = 10 };

/* One version's change of the tensor that is being written. */
struct layer {
	struct input_file *input; /* borrowed */
	uint64_t offset, end;
	struct unpacker *unpacker; /* owned */
};

struct apply {
	const char *published, *to;    /* borrowed */
	struct folder_apply_info info;
	struct weights_folder *base;   /* owned, like the members that follow */
	uint32_t count;
	struct weights_folder **differences; /* newest first */
	struct layer *layers;                /* count */
	struct tensor_checksum *checksum;
	uint8_t *chunk, *change; /* CHUNK_BYTES */
	struct new_folder folder;
	emad_progress *progress;
	void *context;
	uint64_t done_bytes, total_bytes;
};

/* ---- which versions ------------------------------------------------------------------------------------------- */

/* The version that the folder has; 0: there is no folder, or its version is not known. */
static uint64_t state_read(const char *to)
{
	json_error_t complaint;
	json_t *state;
	uint64_t number = 0;
	char *path;

	if (asprintf(&path, "%s/%s", to, STATE) < 0)
		return 0;
	state = json_load_file(path, 0, &complaint);
	if (json_string_value(json_object_get(state, "version")))
		number = strtoull(json_string_value(json_object_get(state, "version")), NULL, 10);
	json_decref(state);
	free(path);
	return number;
}

static const char *fact(const struct weights_folder *folder, const char *key)
{
	const char *text = json_string_value(json_object_get(folder->metadata, key));

	return text ? text : "";
}

static int difference_check(const struct weights_folder *folder, uint64_t number, struct reason *reason)
{
	enum checksum_kind kind;

	if (strcmp(fact(folder, "delta_encoding"), "xor") != 0 || strcmp(fact(folder, "compression_format"), "zstd") != 0 ||
	    !checksum_parse(fact(folder, "checksum_format"), &kind))
		return reason_set(reason, STATUS_ECORRUPT,
		                  "%s has an unsupported format (encoding '%.20s', compression '%.20s', checksums "
		                  "'%.20s'). Publish the weights again with this release of emactl",
		                  folder->path, fact(folder, "delta_encoding"), fact(folder, "compression_format"),
		                  fact(folder, "checksum_format"));
	if (strtoull(fact(folder, "version"), NULL, 10) != number || strtoull(fact(folder, "base_version"), NULL, 10) != number - 1)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the name of %s does not match its metadata (version '%.20s', based on version "
		                  "'%.20s'): restore the directory's original name, or publish again",
		                  folder->path, fact(folder, "version"), fact(folder, "base_version"));
	return 0;
}

/* Adds to the error which version there is instead. */
static void number_missing(const char *published, uint64_t number, struct reason *reason)
{
	struct reason ignored = {""};
	uint64_t newest;

	if (published_newest(published, &newest, &ignored) == 0 && number != newest)
		reason_set(reason, -ENOENT, "%s has no version %" PRIu64 ": it %s; the newest is %" PRIu64, published, number,
		           number < newest ? "was removed" : "is not published yet", newest);
}

/*
 * Opens versions from the wanted one down to a complete one, or to the local one. local: the number of the version that the
 * folder has, or 0.
 */
static int chain_open(struct apply *apply, uint64_t local, struct reason *reason)
{
	int code = 0;

	for (uint64_t number = apply->info.version; !apply->base && !code; number--) {
		const bool is_local = number == local;
		struct weights_folder *folder = NULL, **differences;
		char *path = is_local ? strdup(apply->to) : published_path(apply->published, number);

		code = path ? weights_folder_open(path, &folder, reason) : -ENOMEM;
		free(path);
		if (code == -ENOENT && apply->count > 0)
			reason_set(reason, code,
				   "version %" PRIu64 " is built on version %" PRIu64 ", which is not in %s: copy "
				   "the missing version there, or publish into a new directory",
				   number + 1, number, apply->published);
		else if (code == -ENOENT && !is_local)
			number_missing(apply->published, number, reason);
		if (code)
			break;
		if (is_local || !json_object_get(folder->metadata, "delta_encoding")) {
			apply->base = folder;
			apply->info.base = number;
			break;
		}
		differences = realloc(apply->differences, (apply->count + 1) * sizeof(*differences));
		if (differences) {
			apply->differences = differences;
			differences[apply->count++] = folder;
			code = difference_check(folder, number, reason);
		} else {
			weights_folder_close(folder);
			code = -ENOMEM;
		}
	}
	return code;
}

/* ---- one tensor ----------------------------------------------------------------------------------------------- */

/* The packing_give of the unpacker: reads packed bytes of a difference. */
static int packed_read(void *context, void *bytes, size_t capacity, size_t *ret_byte_count, struct reason *reason)
{
	struct layer *layer = context;
	const uint64_t left = layer->end - layer->offset;

	*ret_byte_count = left < capacity ? left : capacity;
	layer->offset += *ret_byte_count;
	return input_file_read(layer->input, layer->offset - *ret_byte_count, bytes, *ret_byte_count, reason);
}

/* Finds a tensor in a folder: its entry, its file, and its checksum ("": none). */
static const struct safetensors_entry *entry_find(const struct weights_folder *folder, const char *name,
                                                  struct input_file **ret_input, const char **ret_checksum)
{
	for (uint32_t i = 0; i < folder->part_count; i++) {
		const struct safetensors_entry *entry = safetensors_find(folder->parts[i].contents, name);

		if (!entry)
			continue;
		*ret_input = &folder->parts[i].input;
		*ret_checksum = safetensors_metadata_get(folder->parts[i].contents, name);
		*ret_checksum = *ret_checksum ? *ret_checksum : "";
		return entry;
	}
	return NULL;
}

/* Opens the layers of a tensor. *ret_expected, *ret_kind: the checksum that the newest bytes must have. */
static int layers_open(struct apply *apply, const char *name, uint32_t *ret_count, const char **ret_expected,
                       enum checksum_kind *ret_kind, struct reason *reason)
{
	struct input_file *input;
	const char *expected;

	*ret_count = 0;
	*ret_expected = "";
	entry_find(apply->base, name, &input, ret_expected);
	if (!checksum_parse(fact(apply->base, "checksum_format"), ret_kind))
		*ret_expected = "";
	for (uint32_t i = apply->count; i-- > 0;) {
		struct layer *layer = &apply->layers[*ret_count];
		const struct safetensors_entry *entry = entry_find(apply->differences[i], name, &input, &expected);

		if (!entry)
			continue;
		if (!*expected)
			return reason_set(reason, STATUS_ECORRUPT,
			                  "%s has no checksum of tensor '%.80s', so that tensor cannot be verified: "
			                  "copy or publish this version again",
			                  input->path, name);
		*layer = (struct layer){.input = input, .offset = entry->offset, .end = entry->offset + entry->bytes};
		layer->input->is_kept = true;
		layer->unpacker = unpacker_create(packed_read, layer);
		++*ret_count;
		if (!layer->unpacker)
			return -ENOMEM;
		*ret_expected = expected;
		checksum_parse(fact(apply->differences[i], "checksum_format"), ret_kind);
	}
	return 0;
}

static void layers_close(struct apply *apply, uint32_t count)
{
	for (uint32_t i = 0; i < count; i++) {
		unpacker_destroy(apply->layers[i].unpacker);
		apply->layers[i].input->is_kept = false;
		input_file_close(apply->layers[i].input);
	}
}

static int chunks_write(struct apply *apply, struct weights_file *file, struct input_file *from,
                        const struct safetensors_entry *entry, uint32_t layer_count, struct reason *reason)
{
	int code = 0;

	for (uint64_t done = 0, bytes; done < entry->bytes && !code; done += bytes) {
		bytes = entry->bytes - done < CHUNK_BYTES ? entry->bytes - done : CHUNK_BYTES;
		code = input_file_read(from, entry->offset + done, apply->chunk, bytes, reason);
		for (uint32_t i = 0; i < layer_count && !code; i++) {
			code = unpacker_read(apply->layers[i].unpacker, apply->change, bytes, reason);
			for (uint64_t k = 0; k < bytes; k++)
				apply->chunk[k] ^= apply->change[k];
		}
		tensor_checksum_add(apply->checksum, apply->chunk, bytes);
		if (!code)
			code = weights_file_write(file, apply->chunk, bytes, reason);
		apply->done_bytes += bytes;
		if (!code && apply->progress && apply->progress(apply->context, apply->done_bytes, apply->total_bytes))
			code = reason_set(reason, -ECANCELED,
					  "writing the weights was stopped after %" PRIu64 " of %" PRIu64 " bytes",
			                  apply->done_bytes, apply->total_bytes);
	}
	return code;
}

/* Writes a tensor, and checks its checksum, whose digits go to `checksum`. */
static int tensor_write(struct apply *apply, struct weights_file *file, struct weights_part *part,
                        const struct safetensors_entry *entry, char checksum[CHECKSUM_TEXT_BYTES], struct reason *reason)
{
	enum checksum_kind kind = CHECKSUM_XXH3, wanted = CHECKSUM_XXH3;
	const char *expected;
	uint32_t layer_count;
	int code = layers_open(apply, entry->name, &layer_count, &expected, &kind, reason);

	tensor_checksum_begin(apply->checksum, kind);
	part->input.is_kept = true;
	if (!code)
		code = chunks_write(apply, file, &part->input, entry, layer_count, reason);
	part->input.is_kept = false;
	layers_close(apply, layer_count);
	tensor_checksum_end(apply->checksum, checksum);
	if (!code && *expected && strcmp(expected, checksum) != 0)
		code = reason_set(reason, STATUS_ECORRUPT,
		                  "tensor '%.80s' of version %" PRIu64 " has the wrong checksum: a file is damaged or "
		                  "has been changed. Copy or publish this version again",
		                  entry->name, apply->info.version);
	weights_file_tensor(file, (struct safetensors_row){.name = entry->name, .dtype = safetensors_dtype_name(entry),
	                                               .extents = entry->extents, .dimension_count = entry->dimension_count});
	/* The publisher may have changed the kind of checksum between two versions. */
	checksum_parse(fact(apply->count ? apply->differences[0] : apply->base, "checksum_format"), &wanted);
	if (kind != wanted)
		checksum[0] = '\0';
	return code;
}

/* Refuses a difference in a tensor that the complete version does not have: there is nothing to add it to. */
static int strangers_refuse(const struct apply *apply, struct reason *reason)
{
	struct input_file *input;
	const char *checksum;

	for (uint32_t i = 0; i < apply->count; i++) {
		const struct weights_folder *folder = apply->differences[i];

		for (uint32_t p = 0; p < folder->part_count; p++) {
			const struct safetensors *contents = folder->parts[p].contents;

			for (uint32_t k = 0; k < contents->entry_count; k++) {
				if (!entry_find(apply->base, contents->entries[k].name, &input, &checksum))
					return reason_set(reason, STATUS_ECORRUPT,
					                  "%s has a tensor '%.80s', which version %" PRIu64 " lacks, "
					                  "so it cannot be applied: the two versions are of "
					                  "different models. Publish into a new directory",
					                  folder->parts[p].path, contents->entries[k].name, apply->info.base);
			}
		}
	}
	return 0;
}

/* ---- the folder ----------------------------------------------------------------------------------------------- */

static int part_write(struct apply *apply, struct weights_part *part, struct reason *reason)
{
	const struct safetensors *contents = part->contents;
	struct safetensors_metadata *metadata = calloc((size_t)contents->metadata_count + contents->entry_count + 1, sizeof(*metadata));
	char (*checksums)[CHECKSUM_TEXT_BYTES] = calloc((size_t)contents->entry_count + 1, sizeof(*checksums));
	struct weights_file file = {.fd = -1};
	uint32_t count = 0;
	int code = metadata && checksums ? 0 : -ENOMEM;

	for (uint32_t i = 0; i < contents->metadata_count && !code; i++) {
		if (!safetensors_find(contents, contents->metadata[i].key))
			metadata[count++] = contents->metadata[i];
	}
	for (uint32_t i = 0; i < contents->entry_count && !code; i++) {
		memset(checksums[i], '0', CHECKSUM_TEXT_BYTES - 1);
		metadata[count++] = (struct safetensors_metadata){contents->entries[i].name, checksums[i]};
	}
	if (!code)
		code = weights_file_begin(&file, weights_file_create(apply->folder.fd, part->name), part->name,
		                          contents, metadata, count, reason);
	for (uint32_t i = 0; i < contents->entry_count && !code; i++)
		code = tensor_write(apply, &file, part, &contents->entries[i], checksums[i], reason);
	if (!code)
		code = weights_file_end(&file, metadata, count, reason);
	apply->info.file_bytes += file.room_bytes + file.end;
	weights_file_close(&file);
	input_file_close(&part->input);
	free(metadata);
	free(checksums);
	return code;
}

/* Writes the index with the metadata of the newest version, except those about differences. */
static int index_write(const struct apply *apply, struct reason *reason)
{
	static const char *const OF_DIFFERENCES[] = {"base_version", "delta_encoding", "compression_format"};
	json_t *facts = json_copy(apply->count ? apply->differences[0]->metadata : apply->base->metadata);
	int code;

	for (size_t i = 0; i < sizeof(OF_DIFFERENCES) / sizeof(OF_DIFFERENCES[0]); i++)
		json_object_del(facts, OF_DIFFERENCES[i]);
	code = weights_folder_write_index(apply->base, apply->folder.fd, facts, NULL, reason);
	json_decref(facts);
	return code;
}

static int state_write(const struct apply *apply, struct reason *reason)
{
	json_t *state = json_pack("{s:o}", "version", json_sprintf("%06" PRIu64, apply->info.version));
	int fd = -1, code = 0;

	if (mkdirat(apply->folder.fd, STATE_FOLDER, 0777) == 0)
		fd = openat(apply->folder.fd, STATE, O_WRONLY | O_CREAT | O_CLOEXEC, 0666);
	if (fd < 0 || json_dumpfd(state, fd, 0) < 0 || fsync(fd) < 0)
		code = reason_set(reason, -errno, "cannot write %s for %s: %s", STATE, apply->to, strerrordesc_np(errno));
	if (fd >= 0)
		close(fd);
	json_decref(state);
	return code;
}

static int folder_write(struct apply *apply, struct reason *reason)
{
	struct kept_files *files = NULL;
	int code = kept_files_create(apply->base->path, NULL, &files, reason);

	if (!code)
		code = kept_files_write(files, false, apply->folder.fd, reason);
	kept_files_destroy(files);
	for (uint32_t i = 0; i < apply->base->part_count; i++) {
		const struct safetensors *contents = apply->base->parts[i].contents;

		apply->total_bytes += contents->file_bytes - contents->data_offset;
	}
	for (uint32_t i = 0; i < apply->base->part_count && !code; i++)
		code = part_write(apply, &apply->base->parts[i], reason);
	if (!code)
		code = index_write(apply, reason);
	return code ? code : state_write(apply, reason);
}

static void apply_finish(struct apply *apply)
{
	for (uint32_t i = 0; i < apply->count; i++)
		weights_folder_close(apply->differences[i]);
	weights_folder_close(apply->base);
	new_folder_abandon(&apply->folder);
	tensor_checksum_destroy(apply->checksum);
	free(apply->differences);
	free(apply->layers);
	free(apply->chunk);
	free(apply->change);
}

/* Makes the folder. local: the version that the folder has and that may be built on, or 0. */
static int apply_run(struct apply *apply, uint64_t local, struct reason *reason)
{
	int code = chain_open(apply, local, reason);

	apply->layers = calloc((size_t)apply->count + 1, sizeof(*apply->layers));
	apply->checksum = tensor_checksum_create();
	apply->chunk = malloc(CHUNK_BYTES);
	apply->change = malloc(CHUNK_BYTES);
	if (!code && (!apply->layers || !apply->checksum || !apply->chunk || !apply->change))
		code = -ENOMEM;
	if (!code)
		code = strangers_refuse(apply, reason);
	/* Only a folder with a version is replaced: apply, or an engine, has written it. */
	if (!code)
		code = new_folder_begin(apply->to, apply->info.before > 0, &apply->folder, reason);
	if (!code)
		code = folder_write(apply, reason);
	return code ? code : new_folder_commit(&apply->folder, reason);
}

/* Whether two folders have different checksums of a tensor. A tensor without a checksum is taken to be the same. */
static bool checksums_differ(const struct weights_folder *a, const struct weights_folder *b)
{
	struct input_file *input;
	const char *checksum, *other;

	if (strcmp(fact(a, "checksum_format"), fact(b, "checksum_format")) != 0)
		return false;
	for (uint32_t p = 0; p < a->part_count; p++) {
		const struct safetensors *contents = a->parts[p].contents;

		for (uint32_t i = 0; i < contents->entry_count; i++) {
			const char *name = contents->entries[i].name;

			checksum = safetensors_metadata_get(contents, name);
			if (checksum && entry_find(b, name, &input, &other) && *other && strcmp(checksum, other) != 0)
				return true;
		}
	}
	return false;
}

/* Whether the local version is of another series. If somebody has begun again to publish from 1, the same number is another version. */
static bool is_of_another_chain(const char *published, uint64_t number, const char *to)
{
	char *path = published_path(published, number);
	struct weights_folder *version = NULL, *local = NULL;
	struct reason ignored = {""};
	const bool is_other = path && weights_folder_open(path, &version, &ignored) == 0 &&
	                      weights_folder_open(to, &local, &ignored) == 0 && checksums_differ(version, local);

	weights_folder_close(version);
	weights_folder_close(local);
	free(path);
	return is_other;
}

/* Whether there is a newer version by now. A publisher removes old versions also while they are read. */
static bool newest_has_moved(const char *published, uint64_t *version)
{
	struct reason ignored = {""};
	uint64_t newest;

	if (published_newest(published, &newest, &ignored) || newest <= *version)
		return false;
	*version = newest;
	return true;
}

int folder_apply(const char *published, uint64_t number, const char *to, emad_progress *progress, void *context,
                 struct folder_apply_info *ret_info, struct reason *reason)
{
	struct folder_apply_info info = {.version = number};
	struct folder_lock lock = folder_lock(to);
	uint64_t local;
	int code = number ? 0 : published_newest(published, &info.version, reason), trimmed_count = 0;
	bool is_incomplete, is_other;

	info.before = local = state_read(to);
	is_other = !code && local == info.version && is_of_another_chain(published, local, to);
	if (is_other)
		local = 0;
	while (!code && (info.before != info.version || is_other)) {
		struct apply apply = {
			.published = published, .to = to, .info = info, .folder.fd = -1, .progress = progress, .context = context};

		code = apply_run(&apply, local, reason);
		apply.info.was_damaged = local != info.before;
		if (!code)
			info = apply.info;
		apply_finish(&apply);
		is_incomplete = code == STATUS_ECORRUPT || code == -ENOENT;
		if (is_incomplete && !number && trimmed_count++ < TRIMMED_COUNT_MAX && newest_has_moved(published, &info.version)) {
			code = 0;
			continue;
		}
		if (!is_incomplete || local == 0 || local > info.version)
			break;
		/* Somebody may have changed the weights in the folder: this tries again without them. */
		local = 0;
		code = 0;
	}
	folder_unlock(&lock);
	*ret_info = info;
	return code;
}

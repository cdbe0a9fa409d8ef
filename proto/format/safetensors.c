/*
 * Parses the header of a safetensors file. See safetensors.h.
 *
 * source: https://github.com/huggingface/safetensors, README "Format" and safetensors/src/tensor.rs
 *
 *     | size: u64 little-endian | JSON object, spaces | data |
 *     {"name": {"dtype": "F32", "shape": [2,3], "data_offsets": [begin, end]}, ..., "__metadata__": {"key": "value"}}
 *
 * This file reads the JSON into entries, and checks each entry by itself. safetensors_sort.c then checks them together.
 *
 * A file means here what it means to the format's own library: of several tensors of one name the last counts, and unknown members
 * of a tensor are ignored. This file refuses more than that library does: names, dimensions and numbers of tensors that no average
 * may have.
 */
#include "proto/format/safetensors.h"

#include "proto/format/json_read.h"
#include "proto/format/safetensors_sort.h"
#include "proto/format/safetensors_tied.h"
#include "proto/util/array.h"
#include "proto/util/name.h"
#include "proto/util/sentence.h"

#include <errno.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

enum {
	SIZE_BYTES = SAFETENSORS_SIZE_BYTES,
	HEADER_BYTES_MAX = SAFETENSORS_HEADER_BYTES_MAX,
	NAME_RAW_BYTES_MAX = 6 * TENSOR_NAME_BYTES_MAX, /* each byte may be written as \u00xx */
	WORD_BYTES_MAX = 80, /* of a key in an entry, and of a dtype; each byte may be written as \u00xx */
};

/*
 * Dtypes of the format that no average has. Their bytes are copied and compared as elements of another dtype: a complex number as
 * two floats, which gives the right sums and distances.
 */
static const struct foreign {
	const char *name;
	uint32_t bits;
	enum dtype read_as;
} FOREIGN[] = {
	{"C64", 64, DTYPE_F32},       {"U64", 64, DTYPE_U8},         {"U32", 32, DTYPE_U8},        {"U16", 16, DTYPE_U8},
	{"F8_E8M0", 8, DTYPE_U8},     {"F8_E4M3FNUZ", 8, DTYPE_U8},  {"F8_E5M2FNUZ", 8, DTYPE_U8}, {"F6_E2M3", 6, DTYPE_U8},
	{"F6_E3M2", 6, DTYPE_U8},     {"F4", 4, DTYPE_U8},
};

/* What is known while the header is read; the arrays of `safetensors` grow. */
struct parser {
	struct json_read reader;
	struct safetensors *safetensors;
	uint64_t entry_capacity;
	uint64_t metadata_capacity;
	bool has_metadata;
	bool takes_foreign;
	bool is_excerpt; /* the header lacks some of the file's tensors */
};

#define AS_SAFETENSORS ": convert it with 'python3 -m emad.migrate FILE --to safetensors -o NEW.safetensors'"

/* Other files that people take for weights. Their first eight bytes, read as a size, are larger than any header. */
static const struct other_kind {
	const char *begin, *text;
} OTHER_KINDS[] = {
	{"version ", "a pointer of Git LFS: 'git lfs pull' fetches the file itself"},
	{"<", "a web page"},
	{"\x1f\x8b", "compressed: 'gunzip' unpacks it"},
	{"\x28\xb5\x2f\xfd", "compressed: 'unzstd' unpacks it"},
	{"\x89HDF", "an HDF5 file, probably from Keras: save the weights as safetensors first"},
	{"GGUF", "a GGUF file"},
	{"\x93NUMPY", "one of NumPy's arrays"},
	{"\xfd" "7zXZ", "compressed: 'unxz' unpacks it"},
	{"BZh", "compressed: 'bunzip2' unpacks it"},
	{"PK\3\4", "a zip archive, probably from torch.save" AS_SAFETENSORS},
	{"\x80\2", "a pickle, probably from torch.save" AS_SAFETENSORS},
	{"\x80\3", "a pickle" AS_SAFETENSORS},
	{"\x80\4", "a pickle" AS_SAFETENSORS},
	{"\x80\5", "a pickle" AS_SAFETENSORS},
};

enum { GZIP_AS_SIZE = 0x088b1f };

static const char *other_kind(const uint8_t first[SIZE_BYTES])
{
	for (size_t i = 0; i < sizeof(OTHER_KINDS) / sizeof(OTHER_KINDS[0]); i++) {
		if (memcmp(first, OTHER_KINDS[i].begin, strlen(OTHER_KINDS[i].begin)) == 0)
			return OTHER_KINDS[i].text;
	}
	return NULL;
}

static int kind_refuse(const uint8_t first[SIZE_BYTES], struct reason *reason)
{
	return reason_set(reason, STATUS_ECORRUPT, "it is not a safetensors file but %s", other_kind(first));
}

int safetensors_header_bytes(const uint8_t first[8], uint64_t file_bytes, uint64_t *ret_bytes, struct reason *reason)
{
	uint64_t bytes = 0;

	for (int i = SIZE_BYTES - 1; i >= 0; i--)
		bytes = bytes << 8 | first[i];
	/* A gzip file without a time stamp begins with a size that a header may have. */
	if (other_kind(first) && (bytes > HEADER_BYTES_MAX || (bytes == GZIP_AS_SIZE && bytes > file_bytes)))
		return kind_refuse(first, reason);
	if (bytes > HEADER_BYTES_MAX)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "it is not a safetensors file, whose header would have %" PRIu64 " bytes where at most %d are "
		                  "allowed. If it has another format, such as ONNX, save its weights as safetensors",
		                  bytes,
		                  HEADER_BYTES_MAX);
	if (file_bytes < SIZE_BYTES || bytes > file_bytes - SIZE_BYTES)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is truncated or damaged: the header claims %" PRIu64 " bytes, but the "
		                  "file has %" PRIu64 "; download or save it again",
		                  bytes, file_bytes);
	*ret_bytes = SIZE_BYTES + bytes;
	return 0;
}

void safetensors_destroy(struct safetensors *safetensors)
{
	if (!safetensors)
		return;
	for (uint32_t i = 0; i < safetensors->entry_count; i++)
		free(safetensors->entries[i].name);
	for (uint32_t i = 0; i < safetensors->metadata_count; i++) {
		free((char *)safetensors->metadata[i].key);
		free((char *)safetensors->metadata[i].value);
	}
	free(safetensors->entries);
	free(safetensors->metadata);
	free(safetensors->by_name);
	free(safetensors);
}

static int metadata_pair_parse(struct parser *parser, struct reason *reason)
{
	struct safetensors *safetensors = parser->safetensors;
	struct safetensors_metadata *metadata;
	char *key, *value;
	int code;

	metadata = array_grow(safetensors->metadata, safetensors->metadata_count, &parser->metadata_capacity,
	                      sizeof(*metadata));
	if (!metadata)
		return -ENOMEM;
	safetensors->metadata = metadata;
	metadata += safetensors->metadata_count;
	code = json_read_text_copy(&parser->reader, HEADER_BYTES_MAX, &key, reason);
	if (code)
		return code;
	*metadata = (struct safetensors_metadata){.key = key};
	safetensors->metadata_count++;
	code = json_read_expect(&parser->reader, ':', reason);
	if (code == 0)
		code = json_read_text_copy(&parser->reader, HEADER_BYTES_MAX, &value, reason);
	if (code == 0)
		metadata->value = value;
	return code;
}

/* Reads the rest of `null`, whose first letter the caller has read. */
static int null_parse(struct json_read *reader, struct reason *reason)
{
	if (reader->end - reader->at < 3 || memcmp(reader->at, "ull", 3) != 0)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is damaged ('{' or null expected at byte %zu of the header): download "
		                  "or save it again",
		                  json_read_offset(reader) - 1);
	reader->at += 3;
	return 0;
}

static int metadata_parse(struct parser *parser, struct reason *reason)
{
	int code;

	if (parser->has_metadata)
		return reason_set(reason, STATUS_ECORRUPT, "__metadata__ occurs twice");
	parser->has_metadata = true;
	/* MLX writes null if there are no metadata. */
	if (json_read_take(&parser->reader, 'n'))
		return null_parse(&parser->reader, reason);
	code = json_read_expect(&parser->reader, '{', reason);
	if (code || json_read_take(&parser->reader, '}'))
		return code;
	do {
		code = metadata_pair_parse(parser, reason);
		if (code)
			return code;
	} while (json_read_take(&parser->reader, ','));
	return json_read_expect(&parser->reader, '}', reason);
}

/* Reads an array of at most number_max numbers. */
static int numbers_parse(struct json_read *reader, uint64_t *ret_numbers, uint32_t number_max, uint32_t *ret_count,
                         struct reason *reason)
{
	uint32_t count = 0;
	int code = json_read_expect(reader, '[', reason);

	if (code == 0 && !json_read_take(reader, ']')) {
		do {
			if (count == number_max)
				return reason_set(reason, STATUS_ECORRUPT,
				                  "the file is damaged, or a tensor has too many dimensions for emad "
				                  "(more than %u numbers in the array at byte %zu): download it "
				                  "again, or reshape the tensor",
				                  number_max,
				                  json_read_offset(reader));
			code = json_read_number(reader, &ret_numbers[count++], reason);
			if (code)
				return code;
		} while (json_read_take(reader, ','));
		code = json_read_expect(reader, ']', reason);
	}
	if (code == 0)
		*ret_count = count;
	return code;
}

static int dtype_parse_entry(struct parser *parser, struct safetensors_entry *entry, struct reason *reason)
{
	char word[WORD_BYTES_MAX];
	int code = json_read_string(&parser->reader, word, sizeof(word), reason);

	if (code || dtype_parse(word, &entry->dtype))
		return code;
	for (size_t i = 0; i < sizeof(FOREIGN) / sizeof(*FOREIGN) && parser->takes_foreign; i++) {
		if (strcmp(word, FOREIGN[i].name) != 0)
			continue;
		entry->foreign = FOREIGN[i].name;
		entry->dtype = FOREIGN[i].read_as;
		return 0;
	}
	return reason_set(reason, STATUS_ECORRUPT,
	                  "tensor '%.*s' has dtype '%s', which is not supported: convert it to a common dtype, such "
	                  "as float32",
	                  sentence_name_bytes(entry->name), entry->name, word);
}

/* Reads where a tensor lies. entry->offset counts from the start of the data until safetensors_sort makes it the file's. */
static int offsets_parse(struct json_read *reader, struct safetensors_entry *entry, struct reason *reason)
{
	uint64_t offsets[2];
	uint32_t count = 0;
	int code = numbers_parse(reader, offsets, 2, &count, reason);

	if (code)
		return code;
	if (count != 2 || offsets[1] < offsets[0])
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is damaged (tensor '%.*s': data_offsets must be [begin, end]): download "
		                  "or save it again",
		                  sentence_name_bytes(entry->name), entry->name);
	entry->offset = offsets[0];
	entry->bytes = offsets[1] - offsets[0];
	return 0;
}

/* Reads the object behind a tensor's name. It has three members, each once and in any order, and perhaps unknown ones. */
static int entry_members_parse(struct parser *parser, struct safetensors_entry *entry, struct reason *reason)
{
	struct json_read *reader = &parser->reader;
	static const char *const members[] = {"dtype", "shape", "data_offsets"};
	unsigned seen = 0, i;
	int code = json_read_expect(reader, '{', reason);

	if (code)
		return code;
	do {
		char word[WORD_BYTES_MAX];

		code = json_read_word(reader, word, sizeof(word), reason);
		if (code == 0)
			code = json_read_expect(reader, ':', reason);
		if (code)
			return code;
		for (i = 0; i < 3 && strcmp(word, members[i]) != 0; i++)
			continue;
		if (i < 3 && seen & 1u << i)
			return reason_set(reason, STATUS_ECORRUPT, "tensor '%.*s': '%s' occurs twice",
			                  sentence_name_bytes(entry->name), entry->name, word);
		seen |= 1u << i;
		if (i == 0)
			code = dtype_parse_entry(parser, entry, reason);
		else if (i == 1)
			code = numbers_parse(reader, entry->extents, DIMENSION_COUNT_MAX, &entry->dimension_count, reason);
		else if (i == 2)
			code = offsets_parse(reader, entry, reason);
		else
			code = json_read_skip(reader, reason);
		if (code)
			return code;
	} while (json_read_take(reader, ','));
	code = json_read_expect(reader, '}', reason);
	if (code)
		return code;
	for (i = 0; i < 3 && seen & 1u << i; i++)
		continue;
	if (i < 3)
		return reason_set(reason, STATUS_ECORRUPT, "tensor '%.*s' has no '%s'",
		                  sentence_name_bytes(entry->name), entry->name, members[i]);
	return 0;
}

static uint32_t element_bits(const struct safetensors_entry *entry)
{
	for (size_t i = 0; i < sizeof(FOREIGN) / sizeof(*FOREIGN); i++) {
		if (entry->foreign == FOREIGN[i].name)
			return FOREIGN[i].bits;
	}
	return (uint32_t)dtype_bytes(entry->dtype) * 8;
}

const char *safetensors_dtype_name(const struct safetensors_entry *entry)
{
	return entry->foreign ? entry->foreign : dtype_name(entry->dtype);
}

uint64_t safetensors_element_count(const struct safetensors_entry *entry)
{
	return entry->bytes * 8 / element_bits(entry);
}

static int entry_size_check(const struct safetensors_entry *entry, struct reason *reason)
{
	int name_bytes = sentence_name_bytes(entry->name);
	uint64_t elements, bytes;

	/* A foreign element is taken for eight bytes, the widest, so that the products below cannot overflow. */
	if (shape_elements(entry->extents, entry->dimension_count, entry->foreign ? DTYPE_F64 : entry->dtype, &elements) != 0)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is damaged (tensor '%.*s': shape %s of %s has more bytes than can be "
		                  "addressed): download or save it again",
		                  name_bytes, entry->name, sentence_shape(entry->extents, entry->dimension_count).text,
		                  safetensors_dtype_name(entry));
	bytes = elements / 8 * element_bits(entry) + elements % 8 * element_bits(entry) / 8;
	if (bytes != entry->bytes || elements % 8 * element_bits(entry) % 8 != 0)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is damaged (tensor '%.*s': shape %s of %s has %" PRIu64 " bytes, its "
		                  "data_offsets span %" PRIu64 "): download or save it again",
		                  name_bytes, entry->name, sentence_shape(entry->extents, entry->dimension_count).text,
		                  safetensors_dtype_name(entry), bytes, entry->bytes);
	return 0;
}

/* Reads what stands behind a tensor's name. Owns the name from now on, also on failure. */
static int entry_parse(struct parser *parser, char *name, struct reason *reason)
{
	struct safetensors *safetensors = parser->safetensors;
	struct safetensors_entry *entries;
	int code;

	if (tensor_name_check(name, strlen(name), reason) != 0)
		code = STATUS_ECORRUPT;
	else if (safetensors->entry_count >= TENSOR_COUNT_MAX)
		code = reason_set(reason, STATUS_ECORRUPT, "more than %d tensors", TENSOR_COUNT_MAX);
	else
		code = 0;
	entries = code ? NULL : array_grow(safetensors->entries, safetensors->entry_count, &parser->entry_capacity,
	                                   sizeof(*entries));
	if (!entries) {
		free(name);
		return code ? code : -ENOMEM;
	}
	safetensors->entries = entries;
	entries += safetensors->entry_count++;
	*entries = (struct safetensors_entry){.name = name};
	code = entry_members_parse(parser, entries, reason);
	return code ? code : entry_size_check(entries, reason);
}

static int header_parse(struct parser *parser, struct reason *reason)
{
	struct json_read *reader = &parser->reader;
	int code;

	if (!json_read_take(reader, '{'))
		return reason_set(reason, STATUS_ECORRUPT,
				  "the file is damaged or not safetensors: the header does not begin with '{'; "
				  "download or save it again");
	if (!json_read_take(reader, '}')) {
		do {
			char *name;

			code = json_read_string_copy(reader, NAME_RAW_BYTES_MAX, &name, reason);
			if (code)
				return code;
			code = json_read_expect(reader, ':', reason);
			if (code || strcmp(name, "__metadata__") == 0) {
				free(name);
				code = code ? code : metadata_parse(parser, reason);
			} else {
				code = entry_parse(parser, name, reason);
			}
			if (code)
				return code;
		} while (json_read_take(reader, ','));
		code = json_read_expect(reader, '}', reason);
		if (code)
			return code;
	}
	if (!json_read_is_over(reader))
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is damaged (unexpected data after the JSON, at byte %zu of the header): "
		                  "download or save it again",
		                  json_read_offset(reader));
	return 0;
}

/* Parses the JSON that parser->reader is about to read, the header of such a file. */
static int contents_parse(struct parser *parser, uint64_t data_offset, uint64_t file_bytes,
                          struct safetensors **ret_safetensors, struct reason *reason)
{
	int code;

	parser->safetensors = calloc(1, sizeof(*parser->safetensors));
	if (!parser->safetensors)
		return -ENOMEM;
	parser->safetensors->data_offset = data_offset;
	parser->safetensors->file_bytes = file_bytes;
	code = header_parse(parser, reason);
	if (code == 0)
		code = safetensors_sort(parser->safetensors, parser->is_excerpt, reason);
	/*
	 * Tied weights get no further names if the file comes through a pipe, because each of its bytes can be read only once. An excerpt
	 * has the names that its reader wants already.
	 */
	parser->safetensors->stored_count = parser->safetensors->entry_count;
	if (code == 0 && file_bytes != SAFETENSORS_BYTES_UNKNOWN && !parser->is_excerpt)
		code = safetensors_tie(parser->safetensors, parser->safetensors);
	if (code) {
		safetensors_destroy(parser->safetensors);
		return code;
	}
	*ret_safetensors = parser->safetensors;
	return 0;
}

static int parse(struct parser *parser, const uint8_t *bytes, uint64_t available, uint64_t file_bytes,
                 struct safetensors **ret_safetensors, struct reason *reason)
{
	uint64_t header_bytes;
	int code;

	if (available < SIZE_BYTES)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "%" PRIu64 " bytes are too few for a safetensors file: download or save it again",
		                  available);
	code = safetensors_header_bytes(bytes, file_bytes, &header_bytes, reason);
	if (code)
		return code;
	if (header_bytes == SIZE_BYTES + GZIP_AS_SIZE && available > SIZE_BYTES && bytes[SIZE_BYTES] != '{')
		return kind_refuse(bytes, reason);
	if (available < header_bytes && !parser->is_excerpt)
		return reason_set(reason, STATUS_ECORRUPT,
		                  "the file is truncated: it has only %" PRIu64 " of the header's %" PRIu64 " "
		                  "bytes; download or save it again",
		                  available, header_bytes);
	parser->reader.begin = parser->reader.at = (const char *)bytes + SIZE_BYTES;
	parser->reader.end = (const char *)bytes + (parser->is_excerpt ? available : header_bytes);
	return contents_parse(parser, header_bytes, file_bytes, ret_safetensors, reason);
}

int safetensors_parse(const uint8_t *bytes, uint64_t header_available, uint64_t file_bytes,
                      struct safetensors **ret_safetensors, struct reason *reason)
{
	struct parser parser = {0};

	return parse(&parser, bytes, header_available, file_bytes, ret_safetensors, reason);
}

int safetensors_parse_any(const uint8_t *bytes, uint64_t header_available, uint64_t file_bytes,
                          struct safetensors **ret_safetensors, struct reason *reason)
{
	struct parser parser = {.takes_foreign = true};

	return parse(&parser, bytes, header_available, file_bytes, ret_safetensors, reason);
}

int safetensors_parse_excerpt(const uint8_t *excerpt, uint64_t excerpt_bytes, uint64_t file_bytes,
                              struct safetensors **ret_safetensors, struct reason *reason)
{
	struct parser parser = {.is_excerpt = true};

	return parse(&parser, excerpt, excerpt_bytes, file_bytes, ret_safetensors, reason);
}

/*
 * Bounded msgpack: the only file that knows msgpack-c.
 *
 * No documented call of msgpack-c takes a limit. Each reserves memory by what a container claims to hold: five bytes can make it ask
 * for 16 GiB. So its routine that reads, which msgpack-c installs as unpack_template.h, calls functions of ours here. They see each
 * value as it comes, and refuse what our messages may not have.
 */
#include "proto/wire/pack.h"

#include "proto/util/name.h"
#include "proto/wire/limits.h"

#include <errno.h>
#include <inttypes.h>
#include <msgpack.h>
#include <stdlib.h>
#include <string.h>

/* A msgpack_object under a name of ours: arrays of one are arrays of the other. */
struct value {
	msgpack_object object;
};

_Static_assert(sizeof(struct value) == sizeof(msgpack_object), "items of arrays are cast");

struct unpacked {
	msgpack_zone *zone; /* owned */
	struct value root;
};

/* The first chunk of a zone stays allocated: large enough for any header that our own peers send. */
enum { ZONE_BYTES = 16384 };

/* Writing. */

void pack_begin(struct packer *packer, uint8_t *bytes, size_t capacity)
{
	*packer = (struct packer){.bytes = bytes, .capacity = capacity};
}

static int packer_write(void *data, const char *bytes, size_t count)
{
	struct packer *packer = data;

	if (packer->overflow || count > packer->capacity - packer->used)
		packer->overflow = true;
	else if (count > 0)
		memcpy(packer->bytes + packer->used, bytes, count);
	if (__builtin_add_overflow(packer->used, count, &packer->used))
		packer->used = SIZE_MAX;
	return 0;
}

static msgpack_packer packer_of(struct packer *packer)
{
	return (msgpack_packer){.data = packer, .callback = packer_write};
}

/* msgpack counts with 32 bits; what does not fit into them does not fit into any buffer of ours either. */
static bool count_fits(struct packer *packer, size_t count)
{
	if (count <= UINT32_MAX)
		return true;
	packer->overflow = true;
	packer->used = SIZE_MAX;
	return false;
}

void pack_map(struct packer *packer, size_t pair_count)
{
	msgpack_packer out = packer_of(packer);

	if (count_fits(packer, pair_count))
		msgpack_pack_map(&out, pair_count);
}

void pack_array(struct packer *packer, size_t item_count)
{
	msgpack_packer out = packer_of(packer);

	if (count_fits(packer, item_count))
		msgpack_pack_array(&out, item_count);
}

void pack_text(struct packer *packer, const char *text, size_t bytes)
{
	msgpack_packer out = packer_of(packer);

	if (!count_fits(packer, bytes))
		return;
	msgpack_pack_str(&out, bytes);
	msgpack_pack_str_body(&out, text, bytes);
}

void pack_sentence(struct packer *packer, const char *text, size_t bytes)
{
	size_t character_bytes;

	pack_text(packer, text, bytes);
	for (size_t left = packer->overflow ? 0 : bytes; left > 0; left -= character_bytes) {
		char *at = (char *)packer->bytes + packer->used - left;

		character_bytes = utf8_character_bytes(at, left);
		if (character_bytes == 0) {
			*at = '?';
			character_bytes = 1;
		}
	}
}

void pack_u64(struct packer *packer, uint64_t value)
{
	msgpack_packer out = packer_of(packer);

	msgpack_pack_uint64(&out, value);
}

void pack_i64(struct packer *packer, int64_t value)
{
	msgpack_packer out = packer_of(packer);

	msgpack_pack_int64(&out, value);
}

void pack_f64(struct packer *packer, double value)
{
	msgpack_packer out = packer_of(packer);

	msgpack_pack_double(&out, value);
}

void pack_bool(struct packer *packer, bool value)
{
	msgpack_packer out = packer_of(packer);

	if (value)
		msgpack_pack_true(&out);
	else
		msgpack_pack_false(&out);
}

void pack_nil(struct packer *packer)
{
	msgpack_packer out = packer_of(packer);

	msgpack_pack_nil(&out);
}

int pack_finish(const struct packer *packer, size_t *ret_bytes, struct reason *reason)
{
	if (packer->overflow)
		return reason_set(reason, STATUS_ELIMIT, "the message needs %zu bytes, there is room for %zu",
		                  packer->used, packer->capacity);
	*ret_bytes = packer->used;
	return 0;
}

/* Reading. */

int unpacked_create(struct unpacked **ret_unpacked)
{
	struct unpacked *unpacked = calloc(1, sizeof(*unpacked));

	if (!unpacked)
		return -ENOMEM;
	unpacked->zone = msgpack_zone_new(ZONE_BYTES);
	if (!unpacked->zone) {
		unpacked_destroy(unpacked);
		return -ENOMEM;
	}
	*ret_unpacked = unpacked;
	return 0;
}

void unpacked_destroy(struct unpacked *unpacked)
{
	if (!unpacked)
		return;
	if (unpacked->zone)
		msgpack_zone_free(unpacked->zone);
	free(unpacked);
}

static struct text text_of_object(const msgpack_object *object)
{
	return (struct text){object->via.str.ptr, object->via.str.size};
}

/* The message that is being read. */
struct reading {
	size_t bytes;
	uint64_t value_count; /* as its containers have promised so far */
	msgpack_zone *zone;
	struct reason *reason;
};

static msgpack_object read_root(struct reading *reading)
{
	(void)reading;
	return (msgpack_object){.type = MSGPACK_OBJECT_NIL};
}

static int read_nil(struct reading *reading, msgpack_object *object)
{
	*object = read_root(reading);
	return 0;
}

static int read_true(struct reading *reading, msgpack_object *object)
{
	(void)reading;
	*object = (msgpack_object){.type = MSGPACK_OBJECT_BOOLEAN, .via.boolean = true};
	return 0;
}

static int read_false(struct reading *reading, msgpack_object *object)
{
	(void)reading;
	*object = (msgpack_object){.type = MSGPACK_OBJECT_BOOLEAN, .via.boolean = false};
	return 0;
}

static int read_uint64(struct reading *reading, uint64_t number, msgpack_object *object)
{
	(void)reading;
	*object = (msgpack_object){.type = MSGPACK_OBJECT_POSITIVE_INTEGER, .via.u64 = number};
	return 0;
}

static int read_int64(struct reading *reading, int64_t number, msgpack_object *object)
{
	if (number >= 0)
		return read_uint64(reading, (uint64_t)number, object);
	*object = (msgpack_object){.type = MSGPACK_OBJECT_NEGATIVE_INTEGER, .via.i64 = number};
	return 0;
}

static int read_double(struct reading *reading, double number, msgpack_object *object)
{
	(void)reading;
	*object = (msgpack_object){.type = MSGPACK_OBJECT_FLOAT64, .via.f64 = number};
	return 0;
}

static int read_str(struct reading *reading, const char *bytes, const char *text, unsigned count, msgpack_object *object)
{
	if (!utf8_check(text, count))
		return reason_set(reading->reason, STATUS_EPROTOCOL, "msgpack at offset %td: the text is not UTF-8", text - bytes);
	*object = (msgpack_object){.type = MSGPACK_OBJECT_STR, .via.str = {count, text}};
	return 0;
}

static int read_bin(struct reading *reading, const char *bytes, const char *data, unsigned count, msgpack_object *object)
{
	(void)count, (void)object;
	return reason_set(reading->reason, STATUS_EPROTOCOL, "msgpack at offset %td: neither binary data nor extension types are allowed",
	                  data - bytes);
}

/* Reserves memory for what a container promises: so many values, each of which takes at least one byte of the message. */
static int room_make(struct reading *reading, uint64_t value_count, size_t bytes, void **ret_room)
{
	*ret_room = NULL;
	reading->value_count += value_count;
	if (reading->value_count > reading->bytes)
		return reason_set(reading->reason, STATUS_EPROTOCOL, "msgpack: %" PRIu64 " values in a message of %zu bytes",
		                  reading->value_count, reading->bytes);
	if (reading->value_count > PACK_VALUE_COUNT_MAX)
		return reason_set(reading->reason, STATUS_ELIMIT, "msgpack: %" PRIu64 " values, at most %d are allowed",
		                  reading->value_count, PACK_VALUE_COUNT_MAX);
	if (value_count == 0)
		return 0;
	*ret_room = msgpack_zone_malloc(reading->zone, bytes);
	if (*ret_room)
		return 0;
	return reason_set(reading->reason, -ENOMEM, "not enough memory to unpack %zu bytes of msgpack", reading->bytes);
}

static int read_array(struct reading *reading, unsigned count, msgpack_object *object)
{
	void *room;
	int code = room_make(reading, count, count * sizeof(msgpack_object), &room);

	*object = (msgpack_object){.type = MSGPACK_OBJECT_ARRAY, .via.array = {0, room}};
	return code;
}

static int read_array_item(struct reading *reading, msgpack_object *array, msgpack_object item)
{
	(void)reading;
	array->via.array.ptr[array->via.array.size++] = item;
	return 0;
}

static int read_map(struct reading *reading, unsigned count, msgpack_object *object)
{
	void *room;
	int code;

	if (count > PACK_PAIR_COUNT_MAX)
		return reason_set(reading->reason, STATUS_ELIMIT, "msgpack: a map of %u pairs, at most %d are allowed", count,
		                  PACK_PAIR_COUNT_MAX);
	code = room_make(reading, 2 * count, count * sizeof(msgpack_object_kv), &room);
	*object = (msgpack_object){.type = MSGPACK_OBJECT_MAP, .via.map = {0, room}};
	return code;
}

/* A key is text that no pair before has. Looking for it is linear, but in at most PACK_PAIR_COUNT_MAX keys. */
static int read_map_item(struct reading *reading, msgpack_object *map, msgpack_object key, msgpack_object item)
{
	const struct text text = text_of_object(&key);

	if (key.type != MSGPACK_OBJECT_STR)
		return reason_set(reading->reason, STATUS_EPROTOCOL, "msgpack: a map's key is not text");
	for (uint32_t i = 0; i < map->via.map.size; i++) {
		const struct text other = text_of_object(&map->via.map.ptr[i].key);

		if (other.count == text.count && (text.count == 0 || memcmp(other.bytes, text.bytes, text.count) == 0))
			return reason_set(reading->reason, STATUS_EPROTOCOL, "msgpack: the key '%.*s' comes twice",
			                  text_shown_bytes(text), text.count ? text.bytes : "");
	}
	map->via.map.ptr[map->via.map.size++] = (msgpack_object_kv){key, item};
	return 0;
}

/* The routine itself: read_execute, which calls the functions above. Numbers of all widths are alike to us, and so is what we refuse. */
#define read_uint8 read_uint64
#define read_uint16 read_uint64
#define read_uint32 read_uint64
#define read_int8 read_int64
#define read_int16 read_int64
#define read_int32 read_int64
#define read_float read_double
#define read_ext read_bin
#define msgpack_unpack_struct(name) struct read##name
#define msgpack_unpack_func(type, name) static type read##name
#define msgpack_unpack_callback(name) read##name
#define msgpack_unpack_object msgpack_object
#define msgpack_unpack_user struct reading
#define MSGPACK_EMBED_STACK_SIZE PACK_DEPTH_MAX
#include <msgpack/unpack_define.h>
#include <msgpack/unpack_template.h>

/* Says why read_execute has stopped at the offset, unless one of the functions above has said so. */
static int stop_explain(const struct read_context *context, int result, size_t offset)
{
	const struct reading *reading = &context->user;

	switch (result) {
	case MSGPACK_UNPACK_CONTINUE:
		return reason_set(reading->reason, STATUS_EPROTOCOL, "msgpack at offset %zu: needs %u more bytes, only %zu are left",
		                  offset, context->cs == MSGPACK_CS_HEADER ? 1 : context->trail, reading->bytes - offset);
	case MSGPACK_UNPACK_PARSE_ERROR:
		return reason_set(reading->reason, STATUS_EPROTOCOL, "msgpack at offset %zu: the reserved byte 0xc1 is not allowed", offset);
	case MSGPACK_UNPACK_NOMEM_ERROR: /* of its stack, for containers that are open */
		return reason_set(reading->reason, STATUS_EPROTOCOL, "msgpack at offset %zu: nested deeper than %d levels", offset,
		                  PACK_DEPTH_MAX);
	}
	return result;
}

int unpack(struct unpacked *unpacked, const uint8_t *bytes, size_t count, const struct value **ret_value,
           struct reason *reason)
{
	struct read_context context = {
		.user = {.bytes = count, .value_count = 1, .zone = unpacked->zone, .reason = reason},
	};
	size_t offset = 0;
	int result;

	if (count == 0)
		return reason_set(reason, STATUS_EPROTOCOL, "msgpack: the message is empty");
	msgpack_zone_clear(unpacked->zone);
	read_init(&context);
	result = read_execute(&context, (const char *)bytes, count, &offset);
	if (result <= 0)
		return stop_explain(&context, result, offset);
	if (offset != count)
		return reason_set(reason, STATUS_EPROTOCOL, "msgpack at offset %zu: %zu bytes behind the message", offset, count - offset);
	unpacked->root.object = read_data(&context);
	*ret_value = &unpacked->root;
	return 0;
}

bool value_is_map(const struct value *value)
{
	return value->object.type == MSGPACK_OBJECT_MAP;
}

bool value_is_array(const struct value *value)
{
	return value->object.type == MSGPACK_OBJECT_ARRAY;
}

bool value_is_nil(const struct value *value)
{
	return value->object.type == MSGPACK_OBJECT_NIL;
}

size_t value_count(const struct value *value)
{
	if (value_is_map(value))
		return value->object.via.map.size;
	return value_is_array(value) ? value->object.via.array.size : 0;
}

const struct value *value_item(const struct value *array, size_t index)
{
	return (const struct value *)&array->object.via.array.ptr[index];
}

const struct value *value_pair(const struct value *map, size_t index, struct text *ret_key)
{
	const msgpack_object_kv *pair = &map->object.via.map.ptr[index];

	*ret_key = text_of_object(&pair->key);
	return (const struct value *)&pair->val;
}

const struct value *value_get(const struct value *map, const char *key)
{
	size_t pair_count = value_is_map(map) ? value_count(map) : 0;

	for (size_t i = 0; i < pair_count; i++) {
		struct text here;
		const struct value *value = value_pair(map, i, &here);

		if (text_equal(here, key))
			return value;
	}
	return NULL;
}

bool value_text(const struct value *value, struct text *ret_text)
{
	if (value->object.type != MSGPACK_OBJECT_STR)
		return false;
	*ret_text = text_of_object(&value->object);
	return true;
}

bool value_u64(const struct value *value, uint64_t *ret_number)
{
	if (value->object.type != MSGPACK_OBJECT_POSITIVE_INTEGER)
		return false;
	*ret_number = value->object.via.u64;
	return true;
}

bool value_i64(const struct value *value, int64_t *ret_number)
{
	if (value->object.type == MSGPACK_OBJECT_NEGATIVE_INTEGER) {
		*ret_number = value->object.via.i64;
		return true;
	}
	if (value->object.type != MSGPACK_OBJECT_POSITIVE_INTEGER || value->object.via.u64 > INT64_MAX)
		return false;
	*ret_number = (int64_t)value->object.via.u64;
	return true;
}

bool value_f64(const struct value *value, double *ret_number)
{
	if (value->object.type == MSGPACK_OBJECT_FLOAT64)
		*ret_number = value->object.via.f64;
	else if (value->object.type == MSGPACK_OBJECT_POSITIVE_INTEGER)
		*ret_number = (double)value->object.via.u64;
	else if (value->object.type == MSGPACK_OBJECT_NEGATIVE_INTEGER)
		*ret_number = (double)value->object.via.i64;
	else
		return false;
	return true;
}

bool value_bool(const struct value *value, bool *ret_flag)
{
	if (value->object.type != MSGPACK_OBJECT_BOOLEAN)
		return false;
	*ret_flag = value->object.via.boolean;
	return true;
}

bool text_equal(struct text text, const char *string)
{
	size_t count = strlen(string);

	return text.count == count && (count == 0 || memcmp(text.bytes, string, count) == 0);
}

int text_copy(struct text text, char *target, size_t capacity)
{
	if (text.count >= capacity)
		return STATUS_ELIMIT;
	if (text.count > 0)
		memcpy(target, text.bytes, text.count);
	target[text.count] = '\0';
	return 0;
}

int text_shown_bytes(struct text text)
{
	size_t count = text.count;

	if (count > TEXT_SHOWN_BYTES_MAX) {
		count = TEXT_SHOWN_BYTES_MAX;
		while (count > 0 && ((unsigned char)text.bytes[count] & 0xc0) == 0x80)
			count--;
	}
	return (int)count;
}

/*
 * PROTOCOL.md says what the code does. Its tables are made here: with the argument --tables this program prints them, and
 * `make manuals` writes them into the document. The tests say when that was forgotten.
 *
 * Run from the root of the source tree.
 */
#include "proto/schedule/schedule.h"
#include "proto/tensor/dtype.h"
#include "proto/wire/layout.h"
#include "proto/wire/limits.h"
#include "proto/wire/message.h"
#include "proto/wire/status.h"
#include "tests/run_suite.h"

#include <check.h>
#include <errno.h>
#include <stdarg.h>
#include <stdbool.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { CELL_BYTES_MAX = 600, TABLE_BYTES_MAX = 16 * 1024, DOCUMENT_BYTES_MAX = 256 * 1024 };

/* A section's table as the code has it. */
struct table {
	const char *heading; /* the whole line in the document */
	size_t used;
	char text[TABLE_BYTES_MAX];
};

static void table_add(struct table *table, const char *format, ...) __attribute__((format(printf, 2, 3)));

static void table_add(struct table *table, const char *format, ...)
{
	va_list arguments;

	va_start(arguments, format);
	table->used += (size_t)vsnprintf(table->text + table->used, TABLE_BYTES_MAX - table->used, format, arguments);
	va_end(arguments);
	if (table->used >= TABLE_BYTES_MAX)
		abort();
}

/* ---- messages ------------------------------------------------------------------------------------------------- */

/* "`model`, `rank`", or "-". */
static const char *fields_text(uint64_t bits, char text[CELL_BYTES_MAX])
{
	static const char *const names[] = {
#define X(type, name, text) #name,
		REQUEST_FIELDS(X)
#undef X
	};
	size_t used = 0;

	strcpy(text, "-");
	for (int i = 0; i < REQUEST_FIELD_COUNT; i++) {
		if (bits & UINT64_C(1) << i)
			used += (size_t)snprintf(text + used, CELL_BYTES_MAX - used, "%s`%s`", used ? ", " : "",
			                         names[i]);
	}
	return text;
}

static void operations_table(struct table *table)
{
	static const char *const classes[ACCESS_COUNT] = {"all", "read", "push", "admin"};
	static const char *const whose[] = {
		[WHOSE_NONE] = "", [WHOSE_ALL] = "", [WHOSE_OWN] = ", own", [WHOSE_REGISTRATION] = ", own registration",
		[WHOSE_KNOWN_OWN] = ", known owner",
	};
	const uint64_t of_all = REQUEST_HAS(client) | REQUEST_HAS(agent);

	table->heading = "## Operations";
	table_add(table, "| operation | who | needs | may have | what it does |\n|---|---|---|---|---|\n");
	for (int i = 0; i < OPERATION_COUNT; i++) {
		const struct message_operation *operation = &message_operations[i];
		char required[CELL_BYTES_MAX], optional[CELL_BYTES_MAX];

		if (((operation->required | operation->optional) & of_all) != of_all)
			abort(); /* the document says that every request may have them */
		table_add(table, "| `%s` | %s%s | %s | %s | %s%s |\n", operation->name, classes[operation->access],
		          whose[operation->whose], fields_text(operation->required, required),
		          fields_text(operation->optional & ~of_all, optional), operation->text,
		          operation->needs_attach ? " (attach socket)" : "");
	}
}

#define TYPE_TEXT "text"
#define TYPE_U64 "unsigned"
#define TYPE_I64 "signed"
#define TYPE_F64 "number"
#define TYPE_BOOL "boolean"
#define TYPE_LIST "texts"

static void request_fields_table(struct table *table)
{
	table->heading = "## Request fields";
	table_add(table, "| field | type | meaning |\n|---|---|---|\n");
#define X(type, name, text) table_add(table, "| `%s` | %s | %s |\n", #name, TYPE_##type, text);
	REQUEST_FIELDS(X)
#undef X
}

static void reply_fields_table(struct table *table)
{
	table->heading = "## Reply fields";
	table_add(table, "| field | type | meaning |\n|---|---|---|\n");
#define X(type, name, text) table_add(table, "| `%s` | %s | %s |\n", #name, TYPE_##type, text);
	REPLY_FIELDS(X)
#undef X
}

static void outcomes_table(struct table *table)
{
	table->heading = "## Outcomes";
	table_add(table, "| outcome | what became of the snapshot |\n|---|---|\n");
#define X(name, wire, text) table_add(table, "| `%s` | %s |\n", wire, text);
	OUTCOMES(X)
#undef X
}

static void status_table(struct table *table)
{
	table->heading = "## Status codes";
	table_add(table, "| code | name | meaning |\n|---|---|---|\n");
#define X(name, number, wire, text) table_add(table, "| %d | `%s` | %s |\n", number, wire, text);
	STATUS_CODES(X)
#undef X
}

static void dtypes_table(struct table *table)
{
	table->heading = "### Dtype numbers";
	table_add(table, "| number | dtype | bytes |\n|---|---|---|\n");
#define X(name, bytes, is_float) table_add(table, "| %d | `%s` | %d |\n", DTYPE_##name, #name, bytes);
	DTYPES(X)
#undef X
}

/* The limits that a client can reach; a daemon has more (proto/wire/limits.h, proto/wire/pack.h). */
static void limits_table(struct table *table)
{
	table->heading = "## Limits";
	table_add(table, "| limit | value | of what |\n|---|---|---|\n");
#define LIMIT(name, text) table_add(table, "| `%s` | %d | %s |\n", #name, name, text)
	LIMIT(MODEL_NAME_BYTES_MAX, "bytes of a model's name: parts of `A-Z a-z 0-9 . _ @ + = - : ,`, blanks and visible "
	                            "characters of any script, divided by `/`, none empty, `.` or `..`, or with a blank at "
	                            "an end; the last character is no `:`");
	LIMIT(PROFILE_NAME_BYTES_MAX, "bytes of a profile's name: one such part");
	LIMIT(TENSOR_NAME_BYTES_MAX, "bytes of a tensor's name: no control characters, not `__metadata__`");
	LIMIT(PROFILE_COUNT_MAX, "profiles of a model; items of any list in a header");
	LIMIT(PROFILE_BYTES_MAX, "bytes of a profile's specification, written out");
	LIMIT(ATTRIBUTES_BYTES_MAX, "bytes of a model's attributes");
	LIMIT(METADATA_BYTES_MAX, "bytes of the metadata of a push");
	LIMIT(TENSOR_COUNT_MAX, "tensors of a model");
	LIMIT(DIMENSION_COUNT_MAX, "dimensions of a tensor");
	LIMIT(WORLD_MAX, "ranks of a model");
	LIMIT(MESSAGE_HEADER_BYTES_MAX, "bytes of a message's header");
	LIMIT(MESSAGE_BODY_BYTES_MAX, "bytes of a message's body");
	LIMIT(CHUNK_BYTES_MAX, "bytes of a snapshot or an image in one message");
	LIMIT(FETCH_RANGE_COUNT_MAX, "parts that one `fetch` may name");
	LIMIT(EXCERPT_BYTES_MAX, "bytes of an image's header that `view` and `lease` send for named tensors");
	LIMIT(ANSWER_COUNT, "answers that the daemon remembers for each rank");
	LIMIT(GAP_CALL_COUNT_MAX, "calls of a schedule that one snapshot may stand for");
#undef LIMIT
}

/* ---- shared memory -------------------------------------------------------------------------------------------- */

/*
 * The members of a struct are listed by hand. None is missing if each begins where the one before ends, and the last one ends
 * where the struct does.
 */
struct cursor {
	struct table *table;
	size_t end;
	bool is_whole;
};

static struct cursor cursor_begin(struct table *table, const char *heading)
{
	table->heading = heading;
	table_add(table, "| offset | bytes | member | meaning |\n|---|---|---|---|\n");
	return (struct cursor){table, 0, true};
}

static void member_add(struct cursor *cursor, const char *name, size_t offset, size_t bytes, const char *text)
{
	cursor->is_whole = cursor->is_whole && offset == cursor->end;
	cursor->end = offset + bytes;
	table_add(cursor->table, "| %zu | %zu | `%s` | %s |\n", offset, bytes, name, text);
}

#define MEMBER(name, text) \
	member_add(&cursor, #name, offsetof(struct STRUCT, name), sizeof(((struct STRUCT *)0)->name), text)

static void cursor_finish(const struct cursor *cursor, size_t struct_bytes)
{
	if (!cursor->is_whole || cursor->end != struct_bytes) {
		fprintf(stderr, "%s: this program does not list all members\n", cursor->table->heading);
		abort();
	}
}

static void segment_header_table(struct table *table)
{
	struct cursor cursor = cursor_begin(table, "### struct segment_header");

#define STRUCT segment_header
	MEMBER(magic, "the bytes `EMAD-SEG`: 0x4745532d44414d45");
	MEMBER(layout_version, "0 until the segment is ready; stored last, with release");
	MEMBER(kind, "1 head, 2 slot, 3 stage");
	MEMBER(segment_bytes, "size of the whole segment");
	MEMBER(segment, "random identity of this segment; its lowest two bits are the kind");
	MEMBER(model, "number of the model's memory, equal in all its segments");
	MEMBER(geometry, "checksum over manifest and profiles, as they were when the segment was made");
	MEMBER(index, "slot number, or rank");
	MEMBER(checksum, "xxh3 (64 bits) over the members before it, with the `layout_version` that it will have");
	cursor_finish(&cursor, sizeof(struct STRUCT));
#undef STRUCT
}

static void slot_header_table(struct table *table)
{
	struct cursor cursor = cursor_begin(table, "### struct slot_header");

#define STRUCT slot_header
	MEMBER(segment, "`struct segment_header`, kind 2");
	MEMBER(fence, "changed before the slot is overwritten");
	MEMBER(version, "sequence number of the version; 0 while the slot is being written; stored last, with release");
	MEMBER(step, "the trainer's step");
	MEMBER(updates, "updates of the model");
	MEMBER(calls, "of the schedules that its snapshot stood for");
	MEMBER(published_us, "wall clock, microseconds since 1970");
	MEMBER(profile_count, "valid elements of `profiles`");
	MEMBER(reserved, "0");
	MEMBER(notes_offset, "this and the next three: for the daemon alone");
	MEMBER(description_offset, "");
	MEMBER(description_bytes, "");
	MEMBER(description_checksum, "");
	MEMBER(profiles, "16 times `struct slot_profile`");
	MEMBER(checksum, "xxh3 (64 bits) over `version` to `profiles`");
	cursor_finish(&cursor, sizeof(struct STRUCT));
#undef STRUCT
}

static void slot_profile_table(struct table *table)
{
	struct cursor cursor = cursor_begin(table, "### struct slot_profile");

#define STRUCT slot_profile
	MEMBER(region_offset, "first byte of the image, from the segment's start; a multiple of 4096");
	MEMBER(region_bytes, "bytes of the image");
	MEMBER(updates, "since the start of the EMA");
	MEMBER(calls, "of the schedule since then, also those that were no updates; with the highest bit set the others are a "
	              "float64: the sum of weights, in steps for `power` and `edm`");
	MEMBER(decay_rest, "float64: 1 minus the product of all decays since the start");
	MEMBER(decay, "float64: weight of the old average in the last update");
	MEMBER(action, "of the last update: 0 copy, 1 lerp, 2 noop, 3 zero");
	MEMBER(fired, "calls that changed the average, whatever its schedule was then; 0: none, or not known");
	MEMBER(nonfinite, "tensors whose average holds NaN or infinity; 0 unless the guards let them in");
	MEMBER(drift, "float64: sqrt(sum (x-s)^2) over the averaged parameters; x the snapshot, s the average before");
	MEMBER(value_norm, "float64: sqrt(sum x^2)");
	cursor_finish(&cursor, sizeof(struct STRUCT));
#undef STRUCT
}

static void stage_header_table(struct table *table)
{
	struct cursor cursor = cursor_begin(table, "### struct stage_header");

#define STRUCT stage_header
	MEMBER(segment, "`struct segment_header`, kind 3");
	MEMBER(stage_count, "stages in the segment");
	MEMBER(dropped, "a checksum of the names of the tensors of at least 64 KiB that all profiles drop; 0: send all");
	MEMBER(stage_stride, "bytes from one stage to the next; the first begins at byte 4096");
	MEMBER(stage_bytes, "bytes of the pieces in one stage");
	MEMBER(state, "8 times a 32-bit state: 0 free, 1 ready, 2 applying, 3 without memory");
	cursor_finish(&cursor, sizeof(struct STRUCT));
#undef STRUCT
}

static void (*const tables[])(struct table *) = {
	operations_table, request_fields_table, reply_fields_table,   outcomes_table,    status_table,       dtypes_table,
	limits_table,     segment_header_table, slot_header_table, slot_profile_table, stage_header_table,
};

enum { TABLE_COUNT = sizeof(tables) / sizeof(tables[0]) };

/* ---- the document --------------------------------------------------------------------------------------------- */

static char *document_read(void)
{
	char *text = calloc(1, DOCUMENT_BYTES_MAX);
	FILE *file = fopen("proto/PROTOCOL.md", "r");

	if (!text || !file || fread(text, 1, DOCUMENT_BYTES_MAX - 1, file) == 0)
		ck_abort_msg("proto/PROTOCOL.md: %s (run from the root of the source tree)", strerror(errno));
	fclose(file);
	return text;
}

/* The text behind a heading, which must be in the document once. */
static char *section_find(char *document, const char *heading)
{
	char line[200];
	char *found;

	snprintf(line, sizeof(line), "\n%s\n", heading);
	found = strstr(document, line);
	ck_assert_msg(found != NULL, "PROTOCOL.md has no section '%s'", heading);
	ck_assert_msg(strstr(found + 1, line) == NULL, "PROTOCOL.md has the section '%s' twice", heading);
	return found + strlen(line);
}

START_TEST(every_table_of_the_protocol_is_the_code_s_own)
{
	static struct table table;
	char *document = document_read();
	const char *row;

	tables[_i](&table);
	row = strstr(section_find(document, table.heading), "\n|");
	ck_assert_msg(row && strncmp(row + 1, table.text, table.used) == 0 && row[1 + table.used] != '|',
	              "%s: run 'make manuals', which writes\n%s", table.heading, table.text);
	free(document);
}
END_TEST

START_TEST(the_protocol_names_its_versions_and_the_magic)
{
	char *document = document_read(), line[100];

	snprintf(line, sizeof(line), "protocol version %d", PROTOCOL_VERSION);
	ck_assert_msg(strstr(document, line) != NULL, "PROTOCOL.md does not say '%s'", line);
	snprintf(line, sizeof(line), "layout version %d", LAYOUT_VERSION);
	ck_assert_msg(strstr(document, line) != NULL, "PROTOCOL.md does not say '%s'", line);
	snprintf(line, sizeof(line), "0x%016llx", (unsigned long long)SEGMENT_MAGIC);
	ck_assert_msg(strstr(document, line) != NULL, "PROTOCOL.md does not say '%s'", line);
	free(document);
}
END_TEST

/* Prints all tables, each with its heading before it and an empty line behind. */
static int tables_print(void)
{
	static struct table table;

	for (int i = 0; i < TABLE_COUNT; i++) {
		memset(&table, 0, sizeof(table));
		tables[i](&table);
		printf("%s\n%s\n", table.heading, table.text);
	}
	return EXIT_SUCCESS;
}

int main(int argument_count, char **arguments)
{
	TCase *tcase = tcase_create("protocol_doc");

	if (argument_count > 1 && strcmp(arguments[1], "--tables") == 0)
		return tables_print();
	tcase_add_loop_test(tcase, every_table_of_the_protocol_is_the_code_s_own, 0, TABLE_COUNT);
	tcase_add_test(tcase, the_protocol_names_its_versions_and_the_magic);
	return run_suite_as(suite_of(tcase), CK_FORK); /* what a test changes stays in its process */
}

/*
 * Takes the daemon's members from a parsed manifest, and checks each of them. See generation_text.h.
 */
#include "daemon/core/model/generation_text.h"

#include <errno.h>
#include <jansson.h>
#include <stdlib.h>
#include <string.h>

#include "proto/format/json_text.h"
#include "daemon/core/model/generation_members.h"
#include "daemon/core/model/scores_text.h"
#include "daemon/core/model/update/seen.h"
#include "proto/util/name.h"

/* The object that is read, and what was wrong with it first. */
struct source {
	const json_t *object;
	const char *wrong; /* NULL: nothing so far */
};

static const json_t *member(struct source *source, const char *name)
{
	const json_t *value = json_object_get(source->object, name);

	if (!value && !source->wrong)
		source->wrong = name;
	return value;
}

static uint64_t number_get(struct source *source, const char *name)
{
	const json_t *value = member(source, name);

	if (!json_is_integer(value) && !source->wrong)
		source->wrong = name;
	return (uint64_t)json_integer_value(value);
}

static uint32_t count_get(struct source *source, const char *name)
{
	const uint64_t number = number_get(source, name);

	if (number > UINT32_MAX && !source->wrong)
		source->wrong = name;
	return (uint32_t)number;
}

static bool boolean_get(struct source *source, const char *name)
{
	const json_t *value = member(source, name);

	if (!json_is_boolean(value) && !source->wrong)
		source->wrong = name;
	return json_is_true(value);
}

/* Reads a string. If the member is none, notes that it is wrong, and returns "". */
static const char *string_get(struct source *source, const char *name)
{
	const json_t *value = member(source, name);

	if (!json_is_string(value) && !source->wrong)
		source->wrong = name;
	return json_is_string(value) ? json_string_value(value) : "";
}

static double real_get(struct source *source, const char *name)
{
	const char *text = string_get(source, name);
	char *end;
	double value = strtod(text, &end);

	if ((end == text || *end) && !source->wrong)
		source->wrong = name;
	return value;
}

/* Reads a member of *at from `source`. */
#define MEMBER_GET(name, field, presence)                                                                              \
	if (presence == MEMBER_REQUIRED || json_object_get(source->object, name))                                      \
		at->field = _Generic(at->field, bool : boolean_get, double : real_get, uint32_t : count_get,           \
		                     uint64_t : number_get)(source, name);
#define FACT_GET(type, name) MEMBER_GET(#name, facts.name, MEMBER_UNLESS_ZERO)

static void members_get(struct source *source, struct generation *at)
{
	GENERATION_MEMBERS(MEMBER_GET)
	NAMED_FACTS(FACT_GET)
}

static void profile_members_get(struct source *source, struct generation_profile *at)
{
	PROFILE_MEMBERS(MEMBER_GET)
}

static int copy_get(struct source *source, const char *name, char **ret_text)
{
	*ret_text = NULL;
	if (json_is_null(member(source, name)))
		return 0;
	*ret_text = strdup(string_get(source, name));
	return *ret_text ? 0 : -ENOMEM;
}

/* Checks a string that must hold JSON itself: an object, or an array. STATUS_ECORRUPT with a sentence, -ENOMEM. */
static int inner_check(const char *text, size_t bytes_max, bool wants_array, const char *what, struct reason *reason)
{
	json_t *root = NULL;
	int code = strlen(text) <= bytes_max ? json_text_parse_optional(text, &root) : STATUS_ECORRUPT;

	if (!code && !(wants_array ? json_is_array(root) : json_is_object(root)))
		code = STATUS_ECORRUPT;
	json_decref(root);
	return code == STATUS_ECORRUPT ? generation_corrupt(reason, what) : code;
}

static int profile_decode(const json_t *row, struct generation_profile *at, struct reason *reason)
{
	struct source source = { row, NULL };
	const char *specification = string_get(&source, "specification");
	const json_t *snapshot = member(&source, "snapshot_step");
	int code;

	profile_members_get(&source, at);
	at->has_snapshot = json_is_integer(snapshot);
	at->snapshot_step = (uint64_t)json_integer_value(snapshot);
	code = copy_get(&source, "history", &at->history);
	if (code)
		return code;
	code = at->history ? inner_check(at->history, HISTORY_BYTES_MAX, true, "history", reason) : 0;
	if (code)
		return code;
	if (at->facts.action > ACTION_ZERO || !(at->facts.decay_rest >= 0) || !(at->facts.decay_rest <= 1))
		return generation_corrupt(reason, at->facts.action > ACTION_ZERO ? "action" : "decay_rest");
	if (source.wrong)
		return generation_corrupt(reason, source.wrong);
	code = profile_parse(specification, strlen(specification), &at->profile, reason);
	return !code || code == -ENOMEM ? code : STATUS_ECORRUPT;
}

static int files_take(const struct generation_summary *summary, struct generation *generation, struct reason *reason)
{
	if (summary->file_count != generation->profile_count)
		return generation_corrupt(reason, "files");
	for (uint32_t p = 0; p < generation->profile_count; p++) {
		struct generation_profile *at = &generation->profiles[p];

		at->file_bytes = summary->files[p].bytes;
		at->file_checksum = summary->files[p].checksum;
		if (strcmp(summary->files[p].profile, at->profile.name) != 0)
			return generation_corrupt(reason, "files");
	}
	return 0;
}

static int profiles_decode(struct source *source, struct generation *generation, struct reason *reason)
{
	const json_t *rows = member(source, "profiles");
	size_t count = json_array_size(rows);
	int code = 0;

	if (count < 1 || count > PROFILE_COUNT_MAX)
		return generation_corrupt(reason, "profiles");
	for (size_t p = 0; p < count && !code; p++) {
		generation->profile_count = (uint32_t)p + 1;
		code = profile_decode(json_array_get(rows, p), &generation->profiles[p], reason);
		for (size_t q = 0; q < p && !code; q++)
			if (strcmp(generation->profiles[p].profile.name, generation->profiles[q].profile.name) == 0)
				code = generation_corrupt(reason, "profiles");
	}
	return code;
}

static int next_profiles_decode(struct source *source, struct generation *generation, struct reason *reason)
{
	const json_t *rows = json_object_get(source->object, "next_profiles");
	size_t count = json_array_size(rows);
	int code = 0;

	if (!rows)
		return 0;
	if (count < 1 || count > PROFILE_COUNT_MAX)
		return generation_corrupt(reason, "next_profiles");
	generation->next_profiles = calloc(count, sizeof *generation->next_profiles);
	if (!generation->next_profiles)
		return -ENOMEM;
	for (size_t p = 0; p < count && !code; p++) {
		const json_t *specification = json_array_get(rows, p);

		if (!json_is_string(specification))
			return generation_corrupt(reason, "next_profiles");
		code = profile_parse(json_string_value(specification), json_string_length(specification),
		                     &generation->next_profiles[p], reason);
		for (size_t q = 0; q < p && !code; q++)
			if (strcmp(generation->next_profiles[p].name, generation->next_profiles[q].name) == 0)
				return generation_corrupt(reason, "next_profiles");
	}
	generation->next_count = (uint32_t)count;
	return !code || code == -ENOMEM ? code : STATUS_ECORRUPT;
}

/* Reads the sums of snapshots. A manifest that an earlier emad has written has none. */
static int seen_decode(struct source *source, struct generation *generation, struct reason *reason)
{
	const json_t *text = json_object_get(source->object, "seen");

	if (!text)
		return 0;
	generation->seen = calloc(1, sizeof *generation->seen);
	if (!generation->seen)
		return -ENOMEM;
	return json_is_string(text) && seen_parse(json_string_value(text), generation->seen) ? 0 : generation_corrupt(reason, "seen");
}

static int tensor_decode(const json_t *row, struct manifest *manifest, struct reason *reason)
{
	const json_t *name = json_array_get(row, 0), *extents = json_array_get(row, 2), *kind = json_array_get(row, 3);
	const json_t *flag = json_is_object(kind) ? json_object_get(kind, "buffer") : kind;
	const char *dtype_text = json_string_value(json_array_get(row, 1));
	size_t dimension_count = json_array_size(extents);
	uint64_t shape[DIMENSION_COUNT_MAX];
	enum dtype dtype;
	int code;

	if (!json_is_string(name) || !json_is_array(extents) || !json_is_boolean(flag) || !dtype_text ||
	    !dtype_parse(dtype_text, &dtype) || dimension_count > DIMENSION_COUNT_MAX)
		return generation_corrupt(reason, "tensors");
	for (size_t d = 0; d < dimension_count; d++) {
		const json_t *extent = json_array_get(extents, d);

		if (!json_is_integer(extent) || json_integer_value(extent) < 0)
			return generation_corrupt(reason, "tensors");
		shape[d] = (uint64_t)json_integer_value(extent);
	}
	code = manifest_add_tensor(manifest, json_string_value(name), json_string_length(name), dtype,
	                           json_is_true(flag), shape, (uint32_t)dimension_count, reason);
	if (!code)
		manifest->tensors[manifest->tensor_count - 1].is_marked = json_is_true(json_object_get(kind, "marked"));
	return code;
}

/* Reads the sum of squares, the fifth value in a tensor's row, which may be missing. */
static int squares_decode(const json_t *row, double *ret_squares, struct reason *reason)
{
	const json_t *value = json_array_get(row, 4);
	const char *text = json_string_value(value);
	char *end = NULL;
	double squares = text ? strtod(text, &end) : 0;

	if (value && (!text || end == text || *end || !(squares >= 0)))
		return generation_corrupt(reason, "tensors");
	*ret_squares = squares;
	return 0;
}

static int tensors_decode(struct source *source, struct generation *generation, struct reason *reason)
{
	const json_t *rows = member(source, "tensors");
	int code = manifest_create(&generation->manifest);

	generation->value_squares = calloc(json_array_size(rows) + 1, sizeof *generation->value_squares);
	if (!code && !generation->value_squares)
		code = -ENOMEM;
	for (size_t t = 0; !code && t < json_array_size(rows); t++) {
		code = tensor_decode(json_array_get(rows, t), generation->manifest, reason);
		if (!code)
			code = squares_decode(json_array_get(rows, t), &generation->value_squares[t], reason);
	}
	if (!code)
		code = manifest_finish(generation->manifest, reason);
	return !code || code == -ENOMEM ? code : STATUS_ECORRUPT;
}

/* Reads an owner: nobody where none is written down, as in manifests of earlier emads. */
static struct owner owner_get(struct source *source, const char *name, const json_t *value)
{
	struct owner owner = { .uid = OWNER_UNKNOWN };
	json_int_t uid = json_integer_value(value);

	if (!value || json_is_null(value))
		return owner;
	if (json_is_integer(value) && uid >= 0 && uid <= UINT32_MAX)
		owner.uid = uid;
	else if (json_is_string(value) && json_string_length(value) <= PEER_NAME_BYTES_MAX)
		strcpy(owner.token, json_string_value(value));
	else if (!source->wrong)
		source->wrong = name;
	return owner;
}

static int owners_get(struct source *source, struct generation *generation)
{
	const json_t *owner = json_object_get(source->object, "owner"), *token = json_object_get(source->object, "owner_token");
	const json_t *memory_owner = json_object_get(source->object, "memory_owner");
	const json_t *holders = json_object_get(source->object, "holders");
	size_t count = json_array_size(holders);

	if ((json_is_string(owner) || (token && !json_is_string(token))) && !source->wrong)
		source->wrong = "owner";
	generation->facts.owner = owner_get(source, "owner", token && json_is_null(owner) ? token : owner);
	generation->facts.memory_owner = memory_owner ? owner_get(source, "memory_owner", memory_owner) : generation->facts.owner;
	if (generation->facts.continued)
		generation->facts.continued_by =
			owner_get(source, "continued_by", json_object_get(source->object, "continued_by"));
	if (!holders)
		return 0;
	generation->holders = calloc(count + 1, sizeof *generation->holders);
	if (!generation->holders)
		return -ENOMEM;
	generation->holder_count = (uint32_t)count;
	for (size_t i = 0; i < count; i++) {
		const json_t *row = json_array_get(holders, i);

		generation->holders[i] = (struct generation_holder){
			.rank = (uint32_t)json_integer_value(json_array_get(row, 0)),
			.epoch = (uint64_t)json_integer_value(json_array_get(row, 1)),
			.owner = owner_get(source, "holders", json_array_get(row, 2)),
		};
	}
	return 0;
}

static uint64_t derived_branch(uint64_t run_id)
{
	return layout_checksum(&run_id, sizeof run_id) >> 1 | 1;
}

/*
 * Makes up the lineage of a run that an earlier release has written. Its first branch is named after the run's origin,
 * so that it shares that one with the runs that it has abandoned.
 */
static bool lineage_derive(const json_t *turns, struct model_facts *facts)
{
	const size_t count = json_array_size(turns);
	json_int_t version, step;

	if (turns && (count < 1 || count > TURN_COUNT_MAX))
		return false;
	lineage_fork(&facts->lineage, derived_branch(count > 0 ? facts_origin(facts) : facts->average_id), 0, 0);
	for (size_t i = 0; i < count; i++) {
		if (json_unpack(json_array_get(turns, i), "[II]", &version, &step) != 0)
			return false;
		lineage_fork(&facts->lineage, derived_branch(facts->average_id ^ (uint64_t)version << 32), (uint64_t)step,
		             (uint64_t)version);
	}
	return true;
}

static void lineage_get(struct source *source, struct model_facts *facts)
{
	const json_t *rows = json_object_get(source->object, "branches");

	if (!lineage_derive(json_object_get(source->object, "turns"), facts) && !source->wrong)
		source->wrong = "turns";
	if (rows && !generation_lineage_get(rows, &facts->lineage) && !source->wrong)
		source->wrong = "branches";
}

static int facts_decode(struct source *source, struct generation *generation, struct reason *reason)
{
	const char *model = string_get(source, "model"), *guards = string_get(source, "guards");
	int code;

	members_get(source, generation);
	lineage_get(source, &generation->facts);
	generation->facts.coalesces = strcmp(string_get(source, "policy"), "coalesce") == 0;
	code = owners_get(source, generation);
	if (!code)
		code = scores_decode(json_object_get(source->object, "scores"), &generation->facts.scores);
	if (!code)
		code = copy_get(source, "attributes", &generation->facts.attributes);
	if (!code)
		code = copy_get(source, "metadata", &generation->facts.metadata);
	if (code)
		return code;
	if (model_name_check(model, strlen(model), NULL) != 0)
		return generation_corrupt(reason, "model");
	strcpy(generation->model, model);
	if (generation->world < 1 || generation->world > WORLD_MAX)
		return generation_corrupt(reason, "world");
	if (generation->facts.stride == 0)
		return generation_corrupt(reason, "stride");
	code = guards_parse((struct text){ guards, strlen(guards) }, &generation->facts.guards, NULL);
	if (code)
		return code == -ENOMEM ? code : generation_corrupt(reason, "guards");
	if (generation->facts.guards.nonfinite == NONFINITE_REFUSE &&
	    !json_is_true(json_object_get(source->object, "refuses_buffers")))
		generation->facts.guards.nonfinite = NONFINITE_SKIP_BUFFER;
	if (!generation->facts.attributes)
		return generation_corrupt(reason, "attributes");
	code = inner_check(generation->facts.attributes, ATTRIBUTES_BYTES_MAX, false, "attributes", reason);
	if (!code && generation->facts.metadata)
		code = inner_check(generation->facts.metadata, METADATA_BYTES_MAX, false, "metadata", reason);
	return code;
}

/* Decodes a model's facts, or with a summary a whole generation with tensors and files. Releases `root`. */
static int root_decode(json_t *root, const struct generation_summary *summary, struct generation *ret_generation,
                       struct reason *reason)
{
	struct generation generation = { .manifest = NULL };
	struct source source = { root, NULL };
	int code = facts_decode(&source, &generation, reason);

	if (!code)
		code = profiles_decode(&source, &generation, reason);
	if (!code)
		code = next_profiles_decode(&source, &generation, reason);
	if (!code)
		code = seen_decode(&source, &generation, reason);
	if (!code && summary && generation.version == 0)
		code = generation_corrupt(reason, "version");
	if (!code && summary)
		code = files_take(summary, &generation, reason);
	if (!code && summary)
		code = tensors_decode(&source, &generation, reason);
	if (!code && source.wrong)
		code = generation_corrupt(reason, source.wrong);
	json_decref(root);
	if (code) {
		generation_finish(&generation);
		return code;
	}
	*ret_generation = generation;
	return 0;
}

int generation_decode(const char *text, size_t text_bytes, struct generation *ret_generation, struct reason *reason)
{
	struct generation_summary summary;
	json_t *root;
	const int code = generation_parse(text, text_bytes, &summary, &root, reason);

	return code ? code : root_decode(root, &summary, ret_generation, reason);
}

int generation_facts_decode(const char *text, size_t text_bytes, struct generation *ret_generation,
                            struct reason *reason)
{
	json_t *root;
	const int code = generation_root_parse(text, text_bytes, &root, reason);

	return code ? code : root_decode(root, NULL, ret_generation, reason);
}

/*
 * Turns the rules of "emad.saved_as" into recipes, and reads by them. See saved_as.h.
 *
 * Any trainer may have written the attribute, so every index that a recipe can reach is checked when it is made.
 */
#include "client/emactl/files/saved_as.h"

#include "proto/tensor/convert.h"

#include <errno.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

enum { NAME_BYTES = 2 * TENSOR_NAME_BYTES_MAX + 2, NUMBER_COUNT_MAX = 10, DEPTH_MAX = 8 };

/* The folder's tensor that a recipe is made for. */
struct subject {
	const struct safetensors *average;
	const char *prefix;
	char pattern[TENSOR_NAME_BYTES_MAX + 1]; /* its name with '#' for numbers */
	uint32_t number_count;
	const char *numbers[NUMBER_COUNT_MAX]; /* where these begin in the name */
	const char *rest;                      /* of the name, behind the beginning that a rule replaces */
};

json_t *saved_as_read(const struct safetensors *average)
{
	const char *text = safetensors_metadata_get(average, "emad.attributes");
	json_t *attributes = text ? json_loads(text, 0, NULL) : NULL;
	json_t *saved_as = json_incref(json_object_get(attributes, "emad.saved_as"));

	json_decref(attributes);
	return saved_as;
}

/* ---- rules ---------------------------------------------------------------------------------------------------- */

static void pattern_make(struct subject *subject, const char *name)
{
	char *to = subject->pattern;

	while (*name) {
		const size_t bytes = strcspn(name, ".");

		if (bytes > 0 && strspn(name, "0123456789") == bytes && subject->number_count < NUMBER_COUNT_MAX) {
			subject->numbers[subject->number_count++] = name;
			*to++ = '#';
		} else {
			to = mempcpy(to, name, bytes);
		}
		name += bytes;
		if (*name)
			*to++ = *name++;
	}
	*to = '\0';
}

static const json_t *rule_find(const json_t *rules, const char *name, struct subject *subject)
{
	const json_t *rule = json_object_get(rules, name);
	const char *dot;
	size_t rest_at = strlen(name);

	subject->rest = "";
	if (!rule)
		rule = json_object_get(rules, subject->pattern);
	/* Name and pattern have the same dots, so both are shortened in step. */
	while (!rule && (dot = memrchr(name, '.', rest_at))) {
		char *end = strrchr(subject->pattern, '.');

		rest_at = (size_t)(dot - name);
		subject->rest = dot + 1;
		end[1] = '\0';
		rule = json_object_get(rules, subject->pattern);
		end[0] = '\0';
	}
	return rule;
}

/* ---- making --------------------------------------------------------------------------------------------------- */

struct recipe recipe_of_tensor(const struct safetensors_entry *tensor)
{
	struct recipe recipe = {
		.kind = RECIPE_TENSOR, .dtype = tensor->dtype, .element_count = safetensors_element_count(tensor), .tensor = tensor,
		.dimension_count = tensor->dimension_count,
	};

	memcpy(recipe.extents, tensor->extents, sizeof(recipe.extents));
	return recipe;
}

static int tensor_make(const char *text, const struct subject *subject, struct recipe *recipe)
{
	const struct safetensors_entry *tensor;
	char name[NAME_BYTES];
	size_t used = (size_t)snprintf(name, sizeof(name), "%s", subject->prefix);

	for (; *text && used < sizeof(name); text++) {
		const bool is_number = text[0] == '#' && text[1] >= '0' && text[1] < '0' + (int)subject->number_count;
		const char *part = is_number ? subject->numbers[*++text - '0'] : text;

		used += (size_t)snprintf(name + used, sizeof(name) - used, "%.*s", is_number ? (int)strcspn(part, ".") : 1, part);
	}
	if (used < sizeof(name))
		used += (size_t)snprintf(name + used, sizeof(name) - used, "%s", subject->rest);
	tensor = used < sizeof(name) ? safetensors_find(subject->average, name) : NULL;
	if (!tensor)
		return -ENOENT;
	*recipe = recipe_of_tensor(tensor);
	return 0;
}

static bool count_take(const json_t *array, size_t index, uint64_t *ret_count)
{
	const json_t *value = json_array_get(array, index);

	*ret_count = (uint64_t)json_integer_value(value);
	return json_is_integer(value) && json_integer_value(value) >= 0;
}

/* *sum += a * b. False: that overflows. */
static bool product_add(uint64_t *sum, uint64_t a, uint64_t b)
{
	return !__builtin_mul_overflow(a, b, &a) && !__builtin_add_overflow(*sum, a, sum);
}

static int view_make(const json_t *rule, const struct subject *subject, struct recipe *recipe)
{
	const json_t *shape = json_array_get(rule, 4), *strides = json_array_get(rule, 5);
	const uint64_t number = subject->number_count ? strtoull(subject->numbers[subject->number_count - 1], NULL, 10) : 0;
	uint64_t step, last;

	if (json_array_size(shape) > DIMENSION_COUNT_MAX || !count_take(rule, 2, &recipe->offset) || !count_take(rule, 3, &step) ||
	    !product_add(&recipe->offset, step, number))
		return -ENOTSUP;
	last = recipe->offset;
	recipe->element_count = 1;
	recipe->dimension_count = (uint32_t)json_array_size(shape);
	for (uint32_t d = 0; d < recipe->dimension_count; d++) {
		if (!count_take(shape, d, &recipe->extents[d]) || !count_take(strides, d, &recipe->strides[d]) ||
		    __builtin_mul_overflow(recipe->element_count, recipe->extents[d], &recipe->element_count) ||
		    (recipe->extents[d] > 0 && !product_add(&last, recipe->extents[d] - 1, recipe->strides[d])))
			return -ENOTSUP;
	}
	/* A folder with more experts than the model has ends here. */
	return recipe->element_count == 0 || last < recipe->inputs[0].element_count ? 0 : -ENOENT;
}

static int cat_make(const json_t *rule, struct recipe *recipe)
{
	for (uint32_t i = 0; i < recipe->input_count; i++) {
		struct recipe *input = &recipe->inputs[i];

		if (!count_take(rule, 2 + 2 * (size_t)i, &input->run) || input->run == 0 || input->element_count % input->run != 0 ||
		    input->element_count / input->run != recipe->inputs[0].element_count / recipe->inputs[0].run ||
		    input->dtype != recipe->dtype || !product_add(&recipe->element_count, input->element_count, 1))
			return -ENOTSUP;
	}
	return 0;
}

/* After a failure, too, the caller calls recipe_finish. */
static int recipe_make(const json_t *rule, const struct subject *subject, int depth, struct recipe *recipe)
{
	const char *kind = json_string_value(json_array_get(rule, 0));
	const bool is_view = kind && strcmp(kind, "view") == 0, is_cat = kind && strcmp(kind, "cat") == 0;
	const uint32_t input_count = is_view ? 1 : (uint32_t)(json_array_size(rule) / 2);

	if (json_is_string(rule))
		return tensor_make(json_string_value(rule), subject, recipe);
	if (!(is_view || is_cat) || input_count == 0 || depth == DEPTH_MAX)
		return -ENOTSUP;
	recipe->kind = is_view ? RECIPE_VIEW : RECIPE_CAT;
	recipe->inputs = calloc(input_count, sizeof(*recipe->inputs));
	if (!recipe->inputs)
		return -ENOMEM;
	recipe->input_count = input_count;
	for (uint32_t i = 0; i < input_count; i++) {
		const int code = recipe_make(json_array_get(rule, 1 + 2 * (size_t)i), subject, depth + 1, &recipe->inputs[i]);

		if (code)
			return code;
	}
	recipe->dtype = recipe->inputs[0].dtype;
	return is_view ? view_make(rule, subject, recipe) : cat_make(rule, recipe);
}

int saved_as_find(const json_t *saved_as, const char *prefix, const char *name, const struct safetensors *average,
                  struct recipe *ret_recipe)
{
	const json_t *rules = json_object_get(saved_as, prefix), *rule;
	struct subject subject = {.average = average, .prefix = prefix};
	struct recipe recipe = {0};
	int code;

	if (!rules || strlen(name) > TENSOR_NAME_BYTES_MAX)
		return -ENOENT;
	pattern_make(&subject, name);
	rule = rule_find(rules, name, &subject);
	if (!rule)
		return -ENOENT;
	code = recipe_make(rule, &subject, 0, &recipe);
	if (code)
		recipe_finish(&recipe);
	else
		*ret_recipe = recipe;
	return code;
}

void recipe_finish(struct recipe *recipe)
{
	for (uint32_t i = 0; i < recipe->input_count; i++)
		recipe_finish(&recipe->inputs[i]);
	free(recipe->inputs);
	*recipe = (struct recipe){0};
}

/* ---- reading -------------------------------------------------------------------------------------------------- */

void recipe_mark(const struct recipe *recipe, const struct safetensors *average, bool *is_used)
{
	if (recipe->tensor)
		is_used[recipe->tensor - average->entries] = true;
	for (uint32_t i = 0; i < recipe->input_count; i++)
		recipe_mark(&recipe->inputs[i], average, is_used);
}

/* Consecutive elements of one input. */
struct span {
	const struct recipe *input;
	uint64_t first, count;
};

static struct span view_span(const struct recipe *recipe, uint64_t index)
{
	struct span span = {.input = recipe->inputs, .first = recipe->offset};
	uint64_t dense = 1, within = 0; /* the innermost dimensions that lie in one piece, and the index among their elements */
	bool is_dense = true;

	for (uint32_t d = recipe->dimension_count; d-- > 0; index /= recipe->extents[d]) {
		const uint64_t at = index % recipe->extents[d];

		span.first += at * recipe->strides[d];
		is_dense = is_dense && (recipe->strides[d] == dense || recipe->extents[d] == 1);
		if (is_dense) {
			within += at * dense;
			dense *= recipe->extents[d];
		}
	}
	span.count = dense - within;
	return span;
}

static struct span cat_span(const struct recipe *recipe, uint64_t index)
{
	const struct recipe *input = recipe->inputs;
	const uint64_t row_count = recipe->element_count / (input->element_count / input->run);
	uint64_t at = index % row_count;

	for (; at >= input->run; input++)
		at -= input->run;
	return (struct span){.input = input, .first = index / row_count * input->run + at, .count = input->run - at};
}

static uint64_t tensor_read(const struct recipe *recipe, struct image_reader *image, uint64_t first, uint64_t count, enum dtype dtype,
                            uint8_t *elements)
{
	const uint64_t element_bytes = dtype_bytes(recipe->dtype);
	uint64_t overflow_count = 0;

	for (uint64_t done = 0, bytes; done < count; done += bytes / element_bytes) {
		const uint8_t *source;

		bytes = (count - done) * element_bytes;
		source = image_reader_at(image, recipe->tensor->offset + (first + done) * element_bytes, &bytes);
		if (!source)
			break;
		overflow_count += convert_elements(recipe->dtype, source, dtype, elements + done * dtype_bytes(dtype), bytes / element_bytes);
	}
	return overflow_count;
}

uint64_t recipe_read(const struct recipe *recipe, struct image_reader *image, uint64_t first, uint64_t count, enum dtype dtype,
                     void *elements)
{
	uint64_t overflow_count = 0;

	if (recipe->kind == RECIPE_TENSOR)
		return tensor_read(recipe, image, first, count, dtype, elements);
	for (uint64_t done = 0; done < count;) {
		const struct span span = recipe->kind == RECIPE_VIEW ? view_span(recipe, first + done) : cat_span(recipe, first + done);
		const uint64_t taken = span.count < count - done ? span.count : count - done;

		overflow_count += recipe_read(span.input, image, span.first, taken, dtype, (uint8_t *)elements + done * dtype_bytes(dtype));
		done += taken;
	}
	return overflow_count;
}

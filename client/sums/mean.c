/*
 * Adds up, compares or copies the terms of a piece. See mean.h.
 */
#include "client/sums/mean.h"

#include "client/files/input_file.h"
#include "proto/tensor/convert.h"
#include "proto/tensor/nonfinite.h"
#include "proto/util/name.h"
#include "proto/util/sentence.h"

#include <math.h>
#include <string.h>

/* Factors from different seeds have a cosine near 0, and those of one seed 0.8 or more. Few elements tell nothing. */
static const double COSINE_MIN = 0.25;
enum { COSINE_ELEMENTS_MIN = 16 };

static double value_at(enum dtype dtype, const void *values, size_t element)
{
	double value;

	convert_elements(dtype, (const uint8_t *)values + element * dtype_bytes(dtype), DTYPE_F64, &value, 1);
	return value;
}

static size_t block_widen(const struct mean *mean, size_t term, const void *values, size_t begin, double *wide)
{
	const enum dtype dtype = mean->terms[term].dtype;
	const size_t left = mean->element_count - begin;
	const size_t count = left < MEAN_BLOCK_ELEMENTS ? left : MEAN_BLOCK_ELEMENTS;

	convert_elements(dtype, (const uint8_t *)values + begin * dtype_bytes(dtype), DTYPE_F64, wide, count);
	return count;
}

/* The compiler makes vectors only of a constant count, and of arrays that cannot overlap. */
static void block_add(double *restrict sums, double weight, const double *restrict wide)
{
	for (size_t i = 0; i < MEAN_BLOCK_ELEMENTS; i++)
		sums[i] += weight * wide[i];
}

/* Adding to -0.0 changes no value, whereas adding to 0.0 would lose the sign of a zero. */
static void block_clear(double *sums)
{
	for (size_t i = 0; i < MEAN_BLOCK_ELEMENTS; i++)
		sums[i] = -0.0;
}

static int terms_add(const struct mean *mean, size_t *ret_added_count)
{
	double wide[MEAN_BLOCK_ELEMENTS] = {0};

	*ret_added_count = 0;
	for (size_t term = 0; term < mean->term_count; term++) {
		const void *values;
		int code;

		if (mean->terms[term].weight == 0)
			continue;
		code = mean->read(mean->context, term, &values);
		if (code)
			return code;
		for (size_t begin = 0; begin < mean->element_count; begin += MEAN_BLOCK_ELEMENTS) {
			if (*ret_added_count == 0)
				block_clear(mean->sums + begin);
			block_widen(mean, term, values, begin, wide);
			block_add(mean->sums + begin, mean->terms[term].weight, wide);
		}
		++*ret_added_count;
	}
	return 0;
}

static int too_large(const struct mean *mean, size_t element, struct reason *reason)
{
	const char *name = mean->name(mean->context, element);

	return reason_set(reason, STATUS_ELIMIT,
			  "an averaged value in tensor '%.*s' is too large for %s: choose a wider dtype",
			  sentence_name_bytes(name), name, dtype_name(mean->dtype));
}

/* Names the checkpoint whose value makes the sum of an element NaN or infinite. */
static int nonfinite_blame(const struct mean *mean, size_t element, struct reason *reason)
{
	const char *name = mean->name(mean->context, element);

	for (size_t term = 0; term < mean->term_count; term++) {
		const void *values;
		int code;

		if (mean->terms[term].weight == 0)
			continue;
		code = mean->read(mean->context, term, &values);
		if (code)
			return code;
		if (!isfinite(value_at(mean->terms[term].dtype, values, element)))
			return reason_set(
				reason, STATUS_ECORRUPT,
				"%s: tensor '%.*s' holds NaN or infinity, so it cannot be averaged: omit that "
				"checkpoint",
				input_file_name(mean->terms[term].path), sentence_name_bytes(name), name);
	}
	return too_large(mean, element, reason);
}

/*
 * Lets a NaN or infinity pass only where all terms have it, as in an attention mask. A NaN in a single term is more
 * likely a run that has diverged.
 */
static int nonfinite_check(const struct mean *mean, size_t added_count, struct reason *reason)
{
	double wide[MEAN_BLOCK_ELEMENTS];

	for (size_t term = 0; term < mean->term_count; term++) {
		const void *values;
		int code;

		if (mean->terms[term].weight == 0)
			continue;
		code = mean->read(mean->context, term, &values);
		if (code)
			return code;
		for (size_t begin = 0; begin < mean->element_count; begin += MEAN_BLOCK_ELEMENTS) {
			const size_t count = block_widen(mean, term, values, begin, wide);

			for (size_t i = 0; i < count; i++) {
				const double sum = mean->sums[begin + i];
				const bool is_shared = isnan(sum) ? isnan(wide[i]) && added_count > 1 : sum == wide[i];

				if (!isfinite(sum) && !is_shared)
					return nonfinite_blame(mean, begin + i, reason);
			}
		}
	}
	return 0;
}

bool mean_is_lora_a(const char *name)
{
	/* As PEFT and loralib, kohya's scripts, and diffusers call it. */
	return strstr(name, "lora_A") || strstr(name, "lora_down.") || strstr(name, "lora.down.");
}

/* Returns the cosine between a term and the values in the scratch space. It is NaN if either is all zeros. */
static double cosine_of(const struct mean *mean, size_t term, const void *values)
{
	double wide[MEAN_BLOCK_ELEMENTS], mixed = 0, own = 0, other = 0;

	for (size_t begin = 0; begin < mean->element_count; begin += MEAN_BLOCK_ELEMENTS) {
		const size_t count = block_widen(mean, term, values, begin, wide);

		for (size_t i = 0; i < count; i++) {
			mixed += wide[i] * mean->sums[begin + i];
			own += wide[i] * wide[i];
			other += mean->sums[begin + i] * mean->sums[begin + i];
		}
	}
	return mixed / sqrt(own * other);
}

static int factors_check(const struct mean *mean, struct reason *reason)
{
	const char *first = NULL;

	for (size_t term = 0; term < mean->term_count; term++) {
		const struct mean_term *own = &mean->terms[term];
		const void *values;
		int code;

		if (own->weight == 0)
			continue;
		code = mean->read(mean->context, term, &values);
		if (code)
			return code;
		if (!first) {
			convert_elements(own->dtype, values, DTYPE_F64, mean->sums, mean->element_count);
			first = own->path;
		} else if (cosine_of(mean, term, values) < COSINE_MIN) {
			return reason_set(
				reason, STATUS_EMANIFEST,
				"the LoRA adapters in %s and %s have unrelated matrices lora_A, as from different "
				"seeds, so the mean of their factors is not the mean of their models: merge them "
				"with PEFT's add_weighted_adapter()",
				input_file_name(first), input_file_name(own->path));
		}
	}
	return 0;
}

static int mean_average(const struct mean *mean, void *result, struct reason *reason)
{
	uint64_t overflow_count;
	size_t added_count, element = 0;
	int code = mean->is_lora_a && mean->element_count >= COSINE_ELEMENTS_MIN ? factors_check(mean, reason) : 0;

	if (!code)
		code = terms_add(mean, &added_count);
	if (code)
		return code;
	overflow_count = convert_elements(DTYPE_F64, mean->sums, mean->dtype, result, mean->element_count);
	if (overflow_count == 0 && nonfinite_count(mean->dtype, result, mean->element_count) == 0)
		return 0;
	code = nonfinite_check(mean, added_count, reason);
	if (code || overflow_count == 0)
		return code;
	while (convert_elements(DTYPE_F64, &mean->sums[element], mean->dtype, result, 1) == 0)
		element++;
	return too_large(mean, element, reason);
}

/* Compares the other terms with the newest, whose bytes are in the scratch space. */
static int terms_compare(const struct mean *mean, struct reason *reason)
{
	const size_t element_bytes = dtype_bytes(mean->terms[mean->newest].dtype);
	const uint8_t *newest = (const uint8_t *)mean->sums;

	for (size_t term = 0; term < mean->term_count; term++) {
		const void *values;
		const char *name;
		size_t at = 0;
		int code;

		if (term == mean->newest || mean->terms[term].weight == 0)
			continue;
		code = mean->read(mean->context, term, &values);
		if (code)
			return code;
		if (memcmp(values, newest, mean->element_count * element_bytes) == 0)
			continue;
		while (((const uint8_t *)values)[at] == newest[at])
			at++;
		name = mean->name(mean->context, at / element_bytes);
		if (name_ends(name, ".alpha"))
			return reason_set(
				reason, STATUS_EMANIFEST,
				"%s: the LoRA scale '%.*s' differs between the inputs, so the mean of their factors is "
				"not the mean of their models: merge only adapters with one scale",
				input_file_name(mean->terms[term].path), sentence_name_bytes(name), name);
		return reason_set(reason, STATUS_EMANIFEST,
				  "%s: tensor '%.*s' is quantized, so it cannot be averaged: merge the unquantized "
				  "checkpoints, then quantize the result",
				  input_file_name(mean->terms[term].path), sentence_name_bytes(name), name);
	}
	return 0;
}

int mean_compute(const struct mean *mean, void *result, struct reason *reason)
{
	const enum dtype dtype = mean->terms[mean->newest].dtype;
	const void *values;
	int code;

	if (mean->rule == EMAD_MERGE_MEAN)
		return mean_average(mean, result, reason);
	code = mean->read(mean->context, mean->newest, &values);
	if (code)
		return code;
	convert_elements(dtype, values, mean->dtype, result, mean->element_count);
	if (mean->rule == EMAD_MERGE_NEWEST)
		return 0;
	memcpy(mean->sums, values, mean->element_count * dtype_bytes(dtype));
	return terms_compare(mean, reason);
}

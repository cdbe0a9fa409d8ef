/*
 * One operation at a time over a chunk that stays in the first-level cache. See rounded.h.
 */
#include "daemon/core/average/rounded.h"

#include <assert.h>

#include "proto/tensor/convert.h"

bool rounded_is(const struct schedule *schedule, enum dtype dtype)
{
	return schedule->precision == PRECISION_MODEL && (dtype == DTYPE_F16 || dtype == DTYPE_BF16);
}

/* target may be the source. */
static void round_to(enum dtype dtype, float *target, const float *source, size_t count)
{
	uint16_t narrow[KERNEL_CHUNK];

	convert_elements(DTYPE_F32, source, dtype, narrow, count);
	convert_elements(dtype, narrow, DTYPE_F32, target, count);
}

static void multiply(enum dtype dtype, float *target, const float *source, float factor, size_t count)
{
	for (size_t i = 0; i < count; i++)
		target[i] = source[i] * factor;
	round_to(dtype, target, target, count);
}

static void divide(enum dtype dtype, float *target, const float *source, float divisor, size_t count)
{
	for (size_t i = 0; i < count; i++)
		target[i] = source[i] / divisor;
	round_to(dtype, target, target, count);
}

static void add(enum dtype dtype, float *target, const float *a, const float *b, size_t count)
{
	float sum[KERNEL_CHUNK];

	for (size_t i = 0; i < count; i++)
		sum[i] = a[i] + b[i];
	round_to(dtype, target, sum, count);
}

static void subtract(enum dtype dtype, float *target, const float *a, const float *b, size_t count)
{
	float difference[KERNEL_CHUNK];

	for (size_t i = 0; i < count; i++)
		difference[i] = a[i] - b[i];
	round_to(dtype, target, difference, count);
}

void rounded_approach(enum dtype dtype, float *target, const float *average, const float *start, const float *value,
                      size_t count, float factor)
{
	float step[KERNEL_CHUNK];

	assert(count <= KERNEL_CHUNK);
	subtract(dtype, step, value, start, count);
	multiply(dtype, step, step, factor, count);
	add(dtype, target, average, step, count);
}

/* s*d + (1-d)*x; where PyTorch does both in one operation it rounds 1-d, and not the product. */
static void weigh(const struct rounded_update *update, float *target, const float *shadow, const float *value, size_t count)
{
	float kept[KERNEL_CHUNK], taken[KERNEL_CHUNK], take = (float)(1.0 - update->decay);

	multiply(update->dtype, kept, shadow, (float)update->decay, count);
	if (update->form == FORM_MUL_ADD) {
		multiply(update->dtype, taken, value, take, count);
	} else {
		round_to(update->dtype, &take, &take, 1);
		for (size_t i = 0; i < count; i++)
			taken[i] = value[i] * take; /* exact */
	}
	add(update->dtype, target, kept, taken, count);
}

/* s - (1-d)*(s-x), as sub_(s - x, alpha=1-d) does it: 1-d is rounded, and the product is not. */
static void subtract_scaled(const struct rounded_update *update, float *target, const float *shadow, const float *value, size_t count)
{
	float step[KERNEL_CHUNK], take = (float)(1.0 - update->decay);

	round_to(update->dtype, &take, &take, 1);
	subtract(update->dtype, step, shadow, value, count);
	for (size_t i = 0; i < count; i++)
		step[i] *= take; /* exact */
	subtract(update->dtype, target, shadow, step, count);
}

void rounded_update(const struct rounded_update *update, float *target, const float *shadow, const float *value, size_t count,
                    unsigned phase, struct kernel_lanes *drift, struct kernel_lanes *value_squares)
{
	const enum dtype dtype = update->dtype;
	const float take = (float)(1.0 - update->decay);
	float result[KERNEL_CHUNK], step[KERNEL_CHUNK];

	assert(count <= KERNEL_CHUNK);
	update->kernels->update_f32[update->form](result, shadow, value, count, phase, update->decay, drift, value_squares);
	switch (update->form) {
	case FORM_FUSED:
		round_to(dtype, target, result, count);
		break;
	case FORM_LERP:
		rounded_approach(dtype, target, shadow, shadow, value, count, take);
		break;
	case FORM_SUB:
		subtract(dtype, step, shadow, value, count);
		multiply(dtype, step, step, take, count);
		subtract(dtype, target, shadow, step, count);
		break;
	case FORM_DIVIDE:
		subtract(dtype, step, value, shadow, count);
		divide(dtype, step, step, (float)(1.0 / (1.0 - update->decay)), count);
		add(dtype, target, shadow, step, count);
		break;
	case FORM_MUL_ADD:
	case FORM_MUL_FUSED:
		weigh(update, target, shadow, value, count);
		break;
	case FORM_SUB_FUSED:
		subtract_scaled(update, target, shadow, value, count);
		break;
	}
}

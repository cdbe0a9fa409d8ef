/*
 * The dtypes that averages can be asked for, with the names of safetensors and those of PyTorch and NumPy.
 */
#include "client/files/output_dtype.h"

#include "client/connection/error.h"
#include "proto/tensor/convert.h"
#include "proto/util/nearest.h"
#include "proto/util/sentence.h"

#include <ctype.h>
#include <float.h>
#include <stdio.h>
#include <string.h>

enum { NAME_BYTES_MAX = 32 };

/* In lower case; the first of each dtype is that of safetensors. */
static const struct {
	const char *name;
	enum emad_served_dtype served;
} NAMES[] = {
	{"f64", EMAD_AS_F64},         {"float64", EMAD_AS_F64},           {"double", EMAD_AS_F64},
	{"f32", EMAD_AS_F32},         {"float32", EMAD_AS_F32},           {"float", EMAD_AS_F32},
	{"f16", EMAD_AS_F16},         {"float16", EMAD_AS_F16},           {"half", EMAD_AS_F16},
	{"bf16", EMAD_AS_BF16},       {"bfloat16", EMAD_AS_BF16},
	{"f8_e4m3", EMAD_AS_F8_E4M3}, {"float8_e4m3fn", EMAD_AS_F8_E4M3},
	{"f8_e5m2", EMAD_AS_F8_E5M2}, {"float8_e5m2", EMAD_AS_F8_E5M2},
};

enum { NAME_COUNT = sizeof(NAMES) / sizeof(NAMES[0]) };

#define SAME(name) _Static_assert((int)EMAD_AS_##name == (int)DTYPE_##name + 1, "1 more than the number of " #name)
SAME(F64);
SAME(F32);
SAME(F16);
SAME(BF16);
SAME(F8_E4M3);
SAME(F8_E5M2);

int output_dtype_check(enum emad_served_dtype served, struct reason *reason)
{
	if ((unsigned)served <= EMAD_AS_F8_E5M2)
		return 0;
	return reason_set(reason, STATUS_EARGUMENT,
	                  "invalid dtype %u: expected a value from EMAD_DTYPE_KEPT (0) to EMAD_AS_F8_E5M2 (%d)",
	                  (unsigned)served, EMAD_AS_F8_E5M2);
}

enum dtype output_dtype_kept(enum emad_served_dtype served, enum dtype kept)
{
	return served == EMAD_DTYPE_KEPT || !dtype_is_float(kept) ? kept : (enum dtype)(served - 1);
}

/* Snapshots never travel in 8 bits, because the average could not get back what they lose. F64 would shorten none. */
static bool is_for_wire(enum emad_served_dtype served)
{
	return served == EMAD_AS_F32 || served == EMAD_AS_F16 || served == EMAD_AS_BF16;
}

static int name_unknown(const char *given, const char *word, bool travels, struct reason *reason)
{
	const char *names[NAME_COUNT + 1] = {NULL}, *nearest;
	char list[256];
	size_t used = 0;
	unsigned count = 0;

	for (unsigned i = 0; i < NAME_COUNT; i++) {
		if (travels && !is_for_wire(NAMES[i].served))
			continue;
		used += (size_t)snprintf(list + used, sizeof(list) - used, "%s%s", count ? ", " : "", NAMES[i].name);
		names[count++] = NAMES[i].name;
	}
	nearest = nearest_close(word, names);
	return reason_set(reason, STATUS_EARGUMENT, "%s '%.*s'; %s%s%schoose one of %s",
	                  travels ? "weights cannot be sent as" : "EMAs cannot be read as", NAME_BYTES_MAX, given,
	                  nearest ? "did you mean '" : "", nearest ? nearest : "", nearest ? "'? Otherwise " : "",
	                            list);
}

static int name_parse(const char *name, bool travels, enum emad_served_dtype *ret_dtype, struct reason *reason)
{
	char word[NAME_BYTES_MAX + 1];
	size_t bytes = 0;

	for (; bytes < NAME_BYTES_MAX && name[bytes]; bytes++)
		word[bytes] = (char)tolower((unsigned char)name[bytes]);
	word[bytes] = '\0';
	for (unsigned i = 0; i < NAME_COUNT; i++) {
		if (strcmp(word, NAMES[i].name) == 0 && !name[bytes] && (!travels || is_for_wire(NAMES[i].served))) {
			*ret_dtype = NAMES[i].served;
			return 0;
		}
	}
	return name_unknown(name, word, travels, reason);
}

int output_dtype_parse(const char *name, enum emad_served_dtype *ret_dtype, struct reason *reason)
{
	return name_parse(name, false, ret_dtype, reason);
}

int output_dtype_parse_wire(const char *name, enum dtype *ret_dtype, struct reason *reason)
{
	enum emad_served_dtype served;
	int code = name_parse(name, true, &served, reason);

	if (code == 0)
		*ret_dtype = (enum dtype)(served - 1);
	return code;
}

int emad_dtype_parse(const char *name, enum emad_served_dtype *ret_dtype)
{
	struct reason reason = {.text = ""};
	int code = 0;

	if (!name || !ret_dtype)
		code = reason_set(&reason, STATUS_EARGUMENT, "%s is NULL", name ? "ret_dtype" : "name");
	if (code == 0)
		code = output_dtype_parse(name, ret_dtype, &reason);
	return error_report(code, &reason);
}

int output_dtype_check_overflow(enum dtype dtype, const uint8_t *elements, uint64_t count, const char *tensor,
				struct reason *reason)
{
	const double highest = DBL_MAX;
	const size_t bytes = dtype_bytes(dtype);
	uint8_t overflowed[sizeof(double)];

	convert_elements(DTYPE_F64, &highest, dtype, overflowed, 1);
	for (uint64_t i = 0; i < count; i++)
		if (memcmp(elements + i * bytes, overflowed, bytes) == 0)
			return reason_set(reason, STATUS_ELIMIT,
					  "a value in tensor '%.*s' is too large for %s: choose a wider dtype",
					  sentence_name_bytes(tensor), tensor, dtype_name(dtype));
	return 0;
}

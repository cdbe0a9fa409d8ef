/*
 * In which dtype averages are asked for: the numbers of enum emad_served_dtype, and the names that people type.
 */
#pragma once

#include "client/emad.h"
#include "proto/tensor/dtype.h"
#include "proto/wire/status.h"

/* The dtype of a name that people type. STATUS_EARGUMENT with the nearest and all of them. */
int output_dtype_parse(const char *name, enum emad_served_dtype *ret_dtype, struct reason *reason);

/* The dtype in which snapshots travel, by its name: F32, F16 or BF16. STATUS_EARGUMENT with all of them. */
int output_dtype_parse_wire(const char *name, enum dtype *ret_dtype, struct reason *reason);

/* STATUS_EARGUMENT when it is none of the enum's numbers. */
int output_dtype_check(enum emad_served_dtype served, struct reason *reason);

/* The dtype in which a tensor that is kept in one is served: integers and bools always as they are. */
enum dtype output_dtype_kept(enum emad_served_dtype served, enum dtype kept);

/*
 * Checks elements of which some were too large for their new dtype. STATUS_ELIMIT unless all of those are negative: such
 * values are those of an attention mask, which means the same with minus infinity.
 */
int output_dtype_check_overflow(enum dtype dtype, const uint8_t *elements, uint64_t count, const char *tensor,
				struct reason *reason);

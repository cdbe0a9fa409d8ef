/*
 * What a registration is told in words: which tensors are averaged, copied, frozen and dropped by which rules, and how
 * they differ from those that the model had before.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include "daemon/core/model/model.h"
#include "proto/tensor/manifest.h"
#include "proto/wire/message.h"

enum { REPORT_BYTES_MAX = 2048, STANDING_BYTES_MAX = 400, WARNING_BYTES_MAX = 768 };

/* What a model does with its tensors by each profile, and what its latest change of tensors was. */
void registration_report(const struct model *model, char *text, size_t capacity);

/*
 * What is probably a mistake in the registration; empty where nothing is. adapts: it takes over the model with whatever
 * tensors both have. Rules and guards are the same for all ranks, and rank 0 hears of them. doubt: what is known from their
 * texts alone, or empty.
 */
void registration_warning(const struct model *model, bool adapts, uint32_t rank, const char *doubt, char *text, size_t capacity);

/*
 * Tells a registration that did not say how to go on where the average stands, and what the trainer can ask for; empty if nothing
 * is to be told. True: the trainer's steps are averaged already.
 */
bool registration_standing(const struct model *model, const struct request *request, char *text, size_t capacity);

/*
 * How tensors differ from those of a model: "2 new ('a', 'b'), 1 gone ('c'), 1 of another shape ('d'), 1 of another
 * dtype ('e')"; empty where they do not.
 */
void registration_difference(const struct manifest *here, const struct manifest *model, char *text, size_t capacity);

/* Whether any tensor of a registration has the name and shape of one of the model. */
bool registration_goes_on(const struct manifest *here, const struct manifest *model);

/* Whether the names differ by a prefix that all of one side have, and the sentence that names it. */
bool registration_prefix(const struct manifest *here, const struct manifest *model, struct reason *reason);

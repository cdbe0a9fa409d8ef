/*
 * A rank joins a model that fits its registration. See register.c for which model that is.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

struct call;
struct model;
struct wish;

/* Whether this is the very request by which its sender holds the rank. */
bool register_is_repeated(const struct call *call, const struct model *model, const struct wish *wish);

/* Checks that the peer may do what `rewind` asks for. It must precede any change of the model. */
int register_check_rewind(struct call *call, const struct model *model, const struct wish *wish);

/* Gives the rank to the trainer, and answers. CALL_WAIT while an update or a trainer of before still needs the rank's stages. */
int register_join(struct call *call, struct model *model, struct wish *wish);

/* Whether an earlier job has registered that rank. This is only known if the request's client has the name's lock. */
bool register_is_left_over(const struct call *call, const struct model *model, uint32_t rank);

/*
 * A model of two tensors, "wide" and "narrow", whose values a test writes into stages itself. Each snapshot of it is made of one
 * value, and so is what its average must hold: the profile takes the newest snapshot as it is.
 */
#pragma once

#include <stdint.h>

#include "client/emad.h"
#include "tests/integration/harness.h"

enum { WIDTH = 1000, TIMEOUT_MS = WAIT_MAX_MS };

/* narrow_flags: those of "narrow", EMAD_TENSOR_... */
struct emad_trainer *staged_model_train(struct emad_client *client, const char *name, uint32_t narrow_flags);
struct emad_trainer *staged_model_resume(struct emad_client *client, const char *name, uint32_t narrow_flags,
					 enum emad_resume resume);

/* Writes the snapshot of a value into a stage, where wider elements come first. */
void staged_model_fill(void *stage, double value);

/* Checks that the newest average is that of the value, once all pushes are averaged. Returns its updates. */
uint64_t staged_model_holds(struct emad_client *client, struct emad_trainer *trainer, const char *name, double value);

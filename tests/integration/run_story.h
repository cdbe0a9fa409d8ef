/*
 * Deaths while runs are archived, restored and deleted, which a crew never brings about. One model is trained, rolled back,
 * replaced, restored, evaluated, and loses an archived run. Each of these acts passes a failpoint of its own.
 */
#pragma once

#include <stdbool.h>

#include "tests/integration/stand.h"

bool run_story_passes(const char *failpoint);

/*
 * Plays the story. At the failpoint the daemon dies and its memory is lost. Asserts that the next daemon serves the weights of
 * every run that nobody asked to delete, both at once and after each further act.
 */
void run_story_play(struct stand *stand, const char *failpoint);

/*
 * What `emactl top` shows of each model, made of two looks at the daemon. Pure: JSON and times in, rows out.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <stdio.h>

#include "client/emactl/requests/fields.h"
#include "proto/wire/limits.h"

/* X(NAME, letter, what it means). A row shows the first that holds. */
#define TOP_STATES(X)                                                                                                 \
	X(ERROR, 'E', "updates are refused, values are not finite, or a file could not be written")                  \
	X(WAITING, 'W', "a rank is missing: the others wait for it")                                                  \
	X(LAGGING, 'L', "the daemon cannot keep up with the updates, so training has to wait")                        \
	X(NEW, 'N', "no update has been applied yet")                                                               \
	X(RUNNING, 'R', "the EMA is updated")                                                                         \
	X(IDLE, 'I', "no trainer is connected, or there was no update for ten seconds")

enum top_state {
#define X(name, letter, text) TOP_##name,
	TOP_STATES(X)
#undef X
	TOP_STATE_COUNT
};

/* X(NAME, key, title): what rows can be sorted by, and the key that does it. */
#define TOP_KEYS(X)                                                                                                   \
	X(MODEL, 'm', "model")                                                                                        \
	X(STATE, 's', "state")                                                                                        \
	X(STEP, 't', "step")                                                                                          \
	X(RATE, 'r', "rate")                                                                                          \
	X(LAG, 'l', "lag")                                                                                            \
	X(DRIFT, 'd', "drift")                                                                                        \
	X(READERS, 'v', "readers")                                                                                    \
	X(MEMORY, 'y', "memory")                                                                                      \
	X(CHECKPOINT, 'c', "checkpoint")

enum top_key {
#define X(name, key, title) TOP_BY_##name,
	TOP_KEYS(X)
#undef X
	TOP_KEY_COUNT
};

struct top_row {
	char model[MODEL_NAME_BYTES_MAX + 1];
	enum top_state state;
	const char *run_state; /* static; the STATE of `emactl list` */
	bool has_step, has_rate, has_facts, has_checkpoint;
	uint64_t step, version, lag, refused, readers, versions, memory_bytes;
	double rate; /* steps a second */
	double decay, drift; /* of the first profile; known if has_facts */
	uint64_t published_us, checkpoint_us; /* wall clock */
	uint64_t refused_at_us; /* when `refused` was seen to grow */
	char refusal[256];      /* the latest refusal, or the error of a file; "" */
	char best[192];         /* "accuracy 0.93 @12000", of the first score; "" */
};

struct top {
	struct top_row *rows; /* owned */
	size_t count;
	uint64_t taken_us; /* wall clock; 0 before the first look */
};

char top_state_letter(enum top_state state);
const char *top_state_text(enum top_state state);

/* Finds the key of a title. False: there is none. top_key_titles: all titles, for suggestions, ended by NULL. */
bool top_key_parse(const char *title, enum top_key *ret_key);
const char *const *top_key_titles(void);

/*
 * Makes the rows anew. shows: an array of the daemon's answers to show. Rates come from the differences to the rows before.
 * -ENOMEM: the rows stay as they were.
 */
int top_take(struct top *top, const json_t *shows, uint64_t now_us);
void top_finish(struct top *top);

/* Sorts the rows: the largest numbers first, names and states in their order. is_reversed: the other way round. */
void top_sort(struct top *top, enum top_key key, bool is_reversed);

/*
 * Prints a table with a line of titles, and the rows whose model's name has the filter in it (NULL: all). width: names are
 * shortened until the figures fit; 0: the table is as wide as it needs to be. 0 or -ENOMEM.
 */
int top_print(const struct top *top, const char *filter, size_t width, bool is_colour, FILE *stream);

/* A row for programs. */
json_t *top_row_answer(const struct top_row *row);

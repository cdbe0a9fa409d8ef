/*
 * A folder of published versions, as inference engines read them:
 *
 *     weight_v000001    a complete Hugging Face folder
 *     weight_v000002    what differs from weight_v000001; its index says so
 *     .emad-publish     the number that was given last; locked by the publisher
 *
 * Numbers only go up, also where versions were removed, so that no name ever means two things.
 */
#pragma once

#include <stdbool.h>
#include <stdint.h>

#include "proto/wire/status.h"

struct published {
	const char *path; /* borrowed until published_close */
	int lock;         /* owned */
	uint64_t number;  /* given last; 0: none */
	uint64_t base, built_on_it; /* a complete version, and the last of those that are known to need it; 0: none */
};

/* Makes the folder if it is missing, and locks it for this publisher. -EBUSY: another publisher has it; -errno. */
int published_open(const char *path, struct published *ret_published, struct reason *reason);
void published_close(struct published *published);

/* Takes the next number, and returns when that is on the disk: so no number is given twice. */
int published_number_take(struct published *published, struct reason *reason);

/*
 * Removes old versions. The newest `count` stay, as do version `from` and later ones, and all that these are built on. count 0:
 * everything stays.
 */
int published_trim(struct published *published, uint64_t count, uint64_t from, struct reason *reason);

/* The path of a version, to be freed; NULL without memory. */
char *published_path(const char *path, uint64_t number);

/* The newest version that is there. -ENOENT with a sentence where there is none. */
int published_newest(const char *path, uint64_t *ret_number, struct reason *reason);

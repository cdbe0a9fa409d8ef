/*
 * A service of its own for each test of a file, and what its tests look at.
 */
#pragma once

#include "daemon/core/catalog/catalog.h"
#include "tests/unit/fake_clients.h"

#include <check.h>
#include <string.h>

#include "daemon/core/state/service_state.h"

static struct fake_host host;

static inline void host_begin(void)
{
	fake_host_init(&host);
	fake_host_start(&host);
}

static inline void host_end(void)
{
	fake_host_finish(&host);
}

static inline const struct counters *counters(void)
{
	return service_counters(host.service);
}

/* The model of that name; NULL if there is none in memory. */
static inline struct model *model_of(const char *name)
{
	return service_find(host.service, name, strlen(name));
}

/* The model "net", of which most tests have no other. */
static inline struct model *net(void)
{
	return model_of("net");
}

/* The newest version of "net"; NULL if it has none. */
static inline const struct slot_header *newest(void)
{
	return net() ? versions_newest(&net()->versions) : NULL;
}

/* Checks that a sentence for people has these words. */
static inline void says(const char *text, const char *part)
{
	ck_assert_msg(strstr(text, part) != NULL, "'%s' says nothing of '%s'", text, part);
}

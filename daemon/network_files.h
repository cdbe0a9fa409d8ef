/*
 * What the addresses for other hosts need from files: tokens, and for TLS a certificate, its key and perhaps the authority of clients'
 * certificates. The daemon reads them at its start and at every reload.
 */
#pragma once

#include "daemon/core/config/config.h"
#include "daemon/core/config/tokens.h"
#include "proto/wire/status.h"

struct network_files {
	struct tokens tokens;
	char *certificate, *key, *authority; /* owned, PEM; NULL where none is named */
};

/* Reads what the configuration names, and looks up the tokens' users. Any thread. The sentence names the key. */
int network_files_read(const struct config *config, struct network_files **ret_files, struct reason *reason);

/* Checks that the files have all that listen= needs. */
int network_files_check(const struct config *config, const struct network_files *files, struct reason *reason);

/* Reads the tokens alone: there are none if the configuration names no file. */
int network_tokens_read(const struct config *config, struct tokens *ret_tokens, struct reason *reason);

/* Whether what TLS needs is the same in both. */
bool network_files_same(const struct network_files *a, const struct network_files *b);

/* NULL is allowed. */
void network_files_free(struct network_files *files);

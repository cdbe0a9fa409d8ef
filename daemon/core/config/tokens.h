/*
 * Tokens: by what remote peers are known, because tcp tells no user and TLS, as NNG has it, no name.
 *
 * A file has a token a line: "NAME TOKEN CLASS [user=USER]", where the class (read, push, admin) is the highest that a
 * client with the token is let into. What is registered with the token belongs to that user of this host, and where there is none
 * to the token alone. Blank lines and lines that begin with '#' are passed over. Pure.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "daemon/core/peer.h"
#include "proto/wire/message.h"
#include "proto/wire/status.h"

enum {
	TOKEN_COUNT_MAX = 256,
	SECRET_BYTES_MIN = 16,
	SECRET_BYTES_MAX = 128,
};

struct token {
	char name[PEER_NAME_BYTES_MAX + 1];
	char secret[SECRET_BYTES_MAX]; /* padded with zeros */
	uint32_t secret_bytes;
	enum access granted;
	int64_t uid; /* of the user for whom it stands; -1: for none */
};

struct tokens {
	uint32_t count;
	struct token items[TOKEN_COUNT_MAX];
	struct reason doubt; /* what clients may get wrong, with its line; empty: nothing */
};

/*
 * Reads the text of a file. user: finds the number of a user's name. STATUS_EARGUMENT with the line and what is wrong with
 * it; never with the token.
 */
int tokens_parse(const char *text, int (*user)(const char *name, uint32_t *ret_uid), struct tokens *ret_tokens,
                 struct reason *reason);

/* The token that a peer shows, or NULL. Takes as long for a wrong one as for a right one. */
const struct token *tokens_match(const struct tokens *tokens, struct text secret);

/* Finds a token by its name; NULL: there is none. */
const struct token *tokens_find(const struct tokens *tokens, const char *name);

/* Whether a client is still known by the same name. before: its token, from the file as it was. */
bool tokens_keep(const struct tokens *tokens, const struct token *before);

/*
 * The file with the token that HTTP requests must bear.
 */
#pragma once

#include "daemon/core/http/web.h"
#include "proto/wire/status.h"

enum { TOKEN_BYTES_MIN = 16 };

/*
 * Reads the token, the file's first line: TOKEN_BYTES_MIN to WEB_TOKEN_BYTES_MAX printable characters without blanks. "" if path is "".
 * Refuses a file that everybody may read. STATUS_EARGUMENT or -errno with a sentence; ret_token stays as it was.
 */
int token_read(const char *path, char ret_token[WEB_TOKEN_BYTES_MAX + 1], struct reason *reason);

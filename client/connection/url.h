/*
 * Where the daemon is: from what a person wrote to the url that everything else uses.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

/*
 * given: a url, a path of a socket, or HOST:PORT; NULL or "": see own_daemon.h.
 * authority: the file by which the daemon's certificate is known (NULL: as the environment says); with one HOST:PORT is meant
 * encrypted. The caller frees the url; NULL without memory.
 */
char *url_complete(const char *given, const char *authority);

/* The path in a url "dir://PATH", which names state directories instead of a daemon; NULL for other urls. */
const char *url_directory(const char *url);

/* The bytes of the first url in a list with commas: all of them if there is only one. A socket's path may have commas, too. */
size_t url_first_bytes(const char *urls);

/* Reads the number in a url "node://N" (node_daemon.h). Returns false for other urls. */
bool url_node(const char *url, uint32_t *ret_node);

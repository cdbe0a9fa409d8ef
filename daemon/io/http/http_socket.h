/*
 * The sockets at which the daemon listens for HTTP.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include "daemon/core/config/address.h"
#include "proto/wire/status.h"

/* Listens at an address. -errno with a sentence. */
int http_socket_listen(const struct address *address, int waiting_count_max, int *ret_fd, struct reason *reason);

/* Where a socket is, for people, and whether only processes of this host can connect to it as to their own. */
void http_socket_name(int fd, char *name, size_t capacity, bool *ret_is_loopback);

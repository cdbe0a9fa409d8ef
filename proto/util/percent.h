/*
 * The escapes of URLs, such as "%2F" (RFC 3986, section 2.1).
 */
#pragma once

#include <stdbool.h>

/*
 * Decodes the escapes of a text in place. Returns false if a '%' begins no escape, or that of NUL. Such a '%' stays
 * as it is.
 */
bool percent_decode(char *text);

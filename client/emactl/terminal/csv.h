/*
 * Writes a user's text as a cell of CSV (RFC 4180) that a spreadsheet will not run.
 */
#pragma once

#include <stdio.h>

void csv_text_write(const char *text, FILE *stream);

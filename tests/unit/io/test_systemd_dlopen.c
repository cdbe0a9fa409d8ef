/*
 * The tests of test_systemd.c, for the build that loads libsystemd at run time.
 */
#ifndef EMAD_DLOPEN_LIBSYSTEMD
#define EMAD_DLOPEN_LIBSYSTEMD
#endif
#include "daemon/io/systemd.c"

#include "tests/unit/io/test_systemd.c"

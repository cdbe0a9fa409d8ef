/*
 * Status codes: one int space for everything that can go wrong.
 *
 * 0 is success, a small negative number is -errno, and codes from -10001 down are ours. Every function of this
 * project that can fail returns one of the three. The names and numbers are part of the wire protocol (PROTOCOL.md):
 * append, never renumber.
 *
 * A code says which kind of trouble it is; a `struct reason` carries the sentence for the person: what, which limit,
 * both numbers, and what to do next.
 */
#pragma once

#include <stdarg.h>
#include <stddef.h>

/* X(NAME, number, name on the wire, text) */
#define STATUS_CODES(X)                                                                                               \
	X(EPROTOCOL, -10001, "protocol", "the bytes received are not a valid message")                                \
	X(EVERSION, -10002, "version", "incompatible emad releases; use the same one everywhere")                     \
	X(ELIMIT, -10003, "limit", "a limit was exceeded")                                                            \
	X(ENAME, -10004, "name", "the name is not allowed")                                                           \
	X(EMANIFEST, -10005, "manifest", "the tensors do not match")                                                  \
	X(ESCHEDULE, -10006, "schedule", "the schedule is not valid")                                                 \
	X(ENOMODEL, -10007, "no-model", "no such model")                                                              \
	X(ENOPROFILE, -10008, "no-profile", "no such profile")                                                        \
	X(EEXISTS, -10009, "exists", "the model exists already")                                                      \
	X(EFENCED, -10010, "fenced", "a newer job has taken over this model name")                                    \
	X(EAWAY, -10011, "away", "the daemon cannot be reached")                                                      \
	X(ETIMEOUT, -10012, "timeout", "the deadline passed")                                                         \
	X(EBUSY, -10013, "busy", "the daemon is busy; try again later")                                               \
	X(EREVOKED, -10014, "revoked", "the EMA version being read has expired; open it again")                       \
	X(EFORKED, -10015, "forked", "a forked child cannot use emad; use spawn instead")                             \
	X(EMEMORY, -10016, "memory", "not enough memory")                                                             \
	X(ECORRUPT, -10017, "corrupt", "the data are damaged")                                                        \
	X(EARGUMENT, -10018, "argument", "an argument is not valid")                                                  \
	X(ESHUTDOWN, -10019, "shutdown", "the daemon is shutting down")                                               \
	X(ENOVERSION, -10020, "no-version", "the model has no averaged version yet")                                  \
	X(EPROFILE, -10021, "profile", "the EMA settings are invalid or do not match")                                \
	X(EREFUSED, -10022, "refused", "an EMA update was refused")                                                   \
	X(EINTERNAL, -10023, "internal", "an internal error in emad; please report it")

enum status {
	STATUS_OK = 0,
#define X(name, number, wire, text) STATUS_##name = (number),
	STATUS_CODES(X)
#undef X
};

/* The text for any code of the int space, errno values included. Never NULL; static or thread-local storage. */
const char *status_text(int code);

/* The name used on the wire and in JSON ("no-model"); for an errno value its symbol ("ENOENT"); "ok" for 0. */
const char *status_name(int code);

/* The sentence that goes with a failure. Callers who do not want it pass NULL. */
struct reason {
	char text[512];
};

/*
 * Writes a formatted sentence (cut to fit, control characters replaced by '?', and otherwise as sentence_escape leaves it)
 * and returns code, so that a failure reads `return reason_set(reason, STATUS_ENAME, "...")`.
 */
int reason_set(struct reason *reason, int code, const char *format, ...) __attribute__((format(printf, 3, 4)));

/*
 * Sentences are made of names, paths and other sentences, of which some are cut, and some were never UTF-8. What
 * people and their programs read of them is valid all the same.
 */

/* vsnprintf that cuts between characters: where the text is full, and where "%.40s" ends. Returns what that does. */
int sentence_print(char *text, size_t capacity, const char *format, va_list arguments)
	__attribute__((format(printf, 3, 0)));

int sentence_set(char *text, size_t capacity, const char *format, ...) __attribute__((format(printf, 3, 4)));

/* Copies what can be read; writes "\xe9" for a byte that is not UTF-8, and so "\u202e" for what steers a terminal. */
void sentence_escape(char *shown, size_t capacity, const char *text);

/* The bytes of a text without those of a character that its end splits. */
size_t utf8_whole_bytes(const char *text, size_t bytes);

/* The bytes of the well-formed UTF-8 character that begins there; 0: none does. */
size_t utf8_character_bytes(const char *text, size_t left);

/* As utf8_character_bytes, but also 0 for control characters and for marks that reverse the direction of text. */
size_t shown_character_bytes(const char *text, size_t left);

/*
 * What is known of the models on disk, and which of them are being read. Who reads them is in daemon/core/store/reading.h.
 *
 * Loop thread only.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/wire/status.h"

struct file_order;
struct listed_directory;
struct left_model;
struct reading;

/* What lies on disk of all models together: daemon/core/catalog/stock.h. */
struct stock {
	struct listed_directory *items; /* owned; those of a model side by side */
	size_t count;
	bool is_looking;      /* the host is looking */
	bool is_late;         /* lists do not wait for the host any longer */
	bool is_outdated;     /* something on disk has changed since the host began to look */
	uint64_t begun_ms;    /* when the host began */
	uint64_t due_ms;      /* when the host is to look again; 0: not known yet */
	uint64_t written_count; /* how many checkpoints had been written when the host began */
};

struct recovery {
	bool running; /* a round of reading from disk is under way */
	bool seeks;   /* the round looks only at models that are known to be there */
	bool retries; /* the round also tries models again that could not be read */
	bool lists;   /* the host is finding out which there are */
	bool settled; /* a round has ended since the start */
	bool ended;   /* a model was read, or a round has ended: requests that wait for what is on disk are to be handled again */
	bool is_wanted; /* somebody asks for a model that is on disk */
	bool vacant;  /* the state directory has no place for checkpoints: perhaps its file system is not mounted yet */
	struct reason blind;    /* why nobody knows which models are on disk; "": it is known */
	bool has_leftovers;     /* of models that were removed, and whose checkpoints could not be moved aside */
	uint32_t failure_count; /* rounds since the last one that could read everything */
	uint64_t retry_ms;      /* when the next round begins */
	uint64_t patient_ms;    /* until when registrations wait for what cannot be read */
	struct file_order *order; /* owned; FILE_MODELS: their names */
	size_t begun_count;       /* how many of those names have had their turn */
	struct reading *readings; /* owned; in the order of names */
	int shortage;             /* of memory or of files: this round reads no more */
	uint64_t left_count;      /* models that were found on disk in this round */
	struct left_model *left;  /* owned */
	int error; /* the first round lacked memory or open files: the daemon must end, and serve nobody */
};

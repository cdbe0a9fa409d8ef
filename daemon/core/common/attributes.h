/*
 * Attributes and metadata: JSON objects of plain values. The attributes travel with a model, its metadata with one
 * version.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/wire/limits.h"
#include "proto/wire/status.h"

/*
 * Checks that the text is a JSON object of at most ATTRIBUTES_BYTES_MAX (METADATA_BYTES_MAX) bytes as compact JSON. *ret_json
 * receives the compact JSON (free with free()). STATUS_EARGUMENT, STATUS_ELIMIT with a sentence; -ENOMEM.
 */
int attributes_parse(const char *text, size_t bytes, char **ret_json, struct reason *reason);
int metadata_parse(const char *text, size_t bytes, char **ret_json, struct reason *reason);

/* Returns the attributes that fit a table's cell, except for emad's own, as JSON for the caller to free. NULL: out of memory. */
char *attributes_plain(const char *json);

/* The checksum of the weights that a push's metadata have (emad.weights in PROTOCOL.md), or else `pushed`. json may be NULL. */
uint64_t metadata_weights(const char *json, uint64_t pushed);

/*
 * On how many nodes daemons average the model together, as its attributes say (emad.nodes in PROTOCOL.md); 1: on this one alone.
 * ret_node: which of them this is, from 0; may be NULL.
 */
uint32_t attributes_nodes(const char *json, uint32_t *ret_node);

/* Of how many shards on different nodes the model consists. Nodes that hold the same shard count once. */
uint32_t attributes_shards(const char *json);

/*
 * Whether the model NAME+rankN is a DDP node's copy of the run NAME in the same state directory, as its attributes say.
 * ret_original gets NAME if so, and the model's own name otherwise. json may be NULL.
 */
bool attributes_copy_of(const char *json, const char *name, char ret_original[MODEL_NAME_BYTES_MAX + 1]);

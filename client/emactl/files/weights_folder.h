/*
 * The weights in a folder as Hugging Face's libraries keep them: safetensors files, and an index where there are several.
 */
#pragma once

#include "client/emactl/files/kept_files.h"
#include "client/emactl/requests/fields.h"
#include "client/files/input_file.h"
#include "proto/format/safetensors.h"

struct weights_part {
	char *name;                   /* owned, like the next two members; the file's name in the folder */
	char *path;
	struct safetensors *contents; /* the file's header */
	struct input_file input;      /* closed between two reads, unless weights_folder_open_any has opened it */
	bool is_unlisted;             /* it is saved apart from the model, as a head may be, and the index does not name it */
	bool is_twin;                 /* another file beside the model has the same names, as LeRobot's statistics do */
};

struct weights_folder {
	char *path;       /* owned */
	char *index;      /* owned; the name of the index, or NULL */
	json_t *metadata; /* owned; those of the index, or NULL */
	uint32_t part_count;
	struct weights_part *parts; /* owned; sorted by name, the unlisted ones last; only twins share a name */
	/* A diffusers pipeline has no parts, but folders with weights. One without parts has them in another format. */
	uint32_t component_count;
	struct weights_folder **components; /* owned */
	bool is_component;
	bool is_file;    /* --like names a file, which is the only part */
	bool is_pickled; /* torch.save has written that file, so there is no part */
	bool may_have_twins;
	bool is_served;     /* it is the base of published versions */
	bool is_merged;     /* it is an input of a merge */
	bool is_checkpoint; /* Hugging Face's Trainer has written it */
	const char *const *skipped; /* borrowed; only for --like: the patterns of --skip, and then NULL */
	struct kept_files *files; /* owned; only for --like; those of a component include its weights */
	json_t *config;           /* owned; the contents of config.json, or NULL; weights_folder_open does not read it */
};

/*
 * Reads the index, and the headers of the files that it names. Without an index: of all *.safetensors but Mistral's
 * second copy of the model. -ENOENT: there are none.
 * STATUS_ECORRUPT, -errno, -ENOMEM, each with a sentence that names the file.
 */
int weights_folder_open(const char *path, struct weights_folder **ret_folder, struct reason *reason);

/*
 * Opens the file or folder of --like. As weights_folder_open, but one with a model_index.json is read as a pipeline, and all that an export
 * needs stays available if the folder is deleted. Files beside an index that have other tensors are parts, too.
 */
int weights_folder_open_any(const char *path, struct weights_folder **ret_folder, struct reason *reason);

/* As weights_folder_open_any, without the files beside an index: inference engines read only those that it names. */
int weights_folder_open_served(const char *path, struct weights_folder **ret_folder, struct reason *reason);

/*
 * Opens a checkpoint that is to be merged. As weights_folder_open, with the files beside an index that have other tensors, and
 * with the components of a pipeline or of a model of Sentence Transformers. The folder or its first component has a part.
 * STATUS_EARGUMENT: the weights are quantized.
 */
int weights_folder_open_checkpoint(const char *path, struct weights_folder **ret_folder, struct reason *reason);

/* What to do if an EMA does not fit the folder of --like: `usual`, unless that may mean the folder itself. */
const char *weights_folder_advice(const struct weights_folder *folder, const char *usual);

void weights_folder_close(struct weights_folder *folder);

/*
 * A key in an index's metadata. Its value is the name under which the model's own libraries look for the index. Inference engines
 * look for the usual name, so the index is written under both.
 */
#define WEIGHTS_OWN_INDEX "emad.index"

/*
 * Writes an index of the same tensors and files into another folder. metadata: replaces that of the folder's index; NULL: it
 * stays. is_there: for each tensor, part after part, whether the index names it; NULL: it names all. -errno with a sentence,
 * -ENOMEM.
 */
int weights_folder_write_index(const struct weights_folder *folder, int to_folder, json_t *metadata, const bool *is_there,
                               struct reason *reason);

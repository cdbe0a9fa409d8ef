/*
 * Goes by the endings that the libraries' own documents use. See output_name.h.
 */
#include "client/files/output_name.h"

#include "client/connection/error.h"
#include "client/emad.h"
#include "client/files/input_file.h"

#include <string.h>
#include <strings.h>

/* Returns the ending of a path if it is in a list that ends with NULL. */
static const char *ending_among(const char *path, const char *const *endings)
{
	const char *dot = strrchr(path, '.');

	for (; dot && *endings; endings++) {
		if (strcasecmp(dot + 1, *endings) == 0)
			return dot;
	}
	return NULL;
}

bool output_name_is_torch(const char *path)
{
	static const char *const ENDINGS[] = {"pt", "pth", "ckpt", "bin", "tar", "pkl", "pyt", "pyth", "th", NULL};

	return ending_among(path, ENDINGS) != NULL;
}

int output_name_check(const char *path, struct reason *reason)
{
	static const char *const ENDINGS[] = {"onnx",   "gguf",        "ggml", "npz",    "npy",    "h5",     "hdf5",
					      "keras",  "msgpack",     "pb",   "tflite", "engine", "pt2",    "pte",
					      "ptl",    "mlmodel",     "jit",  "nemo",   "mar",    "zip",    "gz",
					      "tgz",    "bz2",         "xz",   "zst",    "json",   "pickle", "pdparams",
					      "joblib", "torchscript", NULL};
	const char *ending = ending_among(path, ENDINGS), *name = input_file_name(path);

	if (!ending)
		return 0;
	return reason_set(reason, STATUS_EARGUMENT,
			  "emad does not write %s files: name the output %.*s.safetensors or %.*s.pt, and convert that",
			  ending, (int)(ending - name), name, (int)(ending - name), name);
}

int emad_output_format(const char *path, int *ret_is_torch)
{
	struct reason reason = {""};

	*ret_is_torch = output_name_is_torch(path);
	return error_report(output_name_check(path, &reason), &reason);
}

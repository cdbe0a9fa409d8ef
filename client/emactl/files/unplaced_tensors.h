/*
 * Makes sure that a directory has no raw values of tensors that an export would leave out of the EMA, in any file.
 */
#pragma once

#include "client/emactl/files/average_tensors.h"

/*
 * filled: what the EMA fills of the directory, or of each component if that is a pipeline. endings: as in struct
 * left_out. STATUS_EARGUMENT with a sentence: a tensor of such a name would be copied, or missing. -ENOMEM.
 */
int unplaced_tensors_check(const struct weights_folder *like, const struct average_tensors *filled,
			   const json_t *endings, struct reason *reason);

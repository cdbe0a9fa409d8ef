/*
 * The state directory is for the daemon's user alone. The settings say who may read averages, and files know nothing of settings. If an
 * earlier daemon has left something open to others, the next one closes it when it takes the directory.
 */
#pragma once

/*
 * Closes the daemon's own trees in the directory to others, with all that is in them, and the directory itself unless
 * something else lies there, too, which may be meant for others. Leaves files of other users as they are, and follows no link.
 * A file system without permissions stays as it was mounted.
 */
void private_tree_ensure(const char *state_dir);

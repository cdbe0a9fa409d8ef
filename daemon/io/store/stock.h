/*
 * What lies on disk of all models, for the thread of files.c: how much it is, and what the newest manifest of each says. Reads only.
 */
#pragma once

#include "daemon/io/store/place.h"

struct file_order;

/* Does a FILE_STOCK: order->directories, by model, and of each its own directory first. -errno, -ENOMEM. */
int files_stock(const struct files_place *place, struct file_order *order);

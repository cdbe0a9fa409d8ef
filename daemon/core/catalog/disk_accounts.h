/*
 * How many bytes each owner has in the state directory. Every directory in the catalog is charged to one account when
 * the catalog takes it, so that a write learns the sum without visiting other runs.
 *
 * Loop thread only.
 */
#pragma once

#include "daemon/core/catalog/inventory.h"
#include "daemon/core/common/list.h"

struct disk_account {
	LIST_ENTRY(disk_account) link;
	struct owner owner;
	uint64_t bytes;
};

/* An account stays until disk_accounts_finish, so directories may point to it. */
LIST_HEAD(disk_accounts, disk_account);

/* What the runs of an owner take. */
uint64_t disk_accounts_bytes(const struct disk_accounts *accounts, const struct owner *owner);

/* Charges a directory to an owner. False: out of memory, and it is charged to nobody. */
bool disk_accounts_charge(struct disk_accounts *accounts, struct stored_directory *directory,
			  const struct owner *owner);

/* Takes back the charge of a directory that leaves the catalog. */
void disk_accounts_refund(struct stored_directory *directory);

void disk_accounts_finish(struct disk_accounts *accounts);

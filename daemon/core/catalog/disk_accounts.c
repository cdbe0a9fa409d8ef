/*
 * See disk_accounts.h.
 */
#include "daemon/core/catalog/disk_accounts.h"

#include <stdlib.h>

static struct disk_account *account_find(const struct disk_accounts *accounts, const struct owner *owner)
{
	LIST_EACH (account, accounts, link)
		if (account->owner.uid == owner->uid && owner_equal(&account->owner, owner))
			return account;
	return NULL;
}

uint64_t disk_accounts_bytes(const struct disk_accounts *accounts, const struct owner *owner)
{
	const struct disk_account *account = account_find(accounts, owner);

	return account ? account->bytes : 0;
}

bool disk_accounts_charge(struct disk_accounts *accounts, struct stored_directory *directory, const struct owner *owner)
{
	struct disk_account *account = account_find(accounts, owner);

	if (!account && (account = calloc(1, sizeof *account))) {
		account->owner = *owner;
		LIST_INSERT_HEAD(accounts, account, link);
	}
	if (account)
		account->bytes += directory->bytes;
	directory->account = account;
	return account != NULL;
}

void disk_accounts_refund(struct stored_directory *directory)
{
	if (directory->account)
		directory->account->bytes -= directory->bytes;
	directory->account = NULL;
}

void disk_accounts_finish(struct disk_accounts *accounts)
{
	LIST_EACH (account, accounts, link)
		free(account);
}

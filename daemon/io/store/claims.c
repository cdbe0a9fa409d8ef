/*
 * See claims.h.
 */
#include "daemon/io/store/claims.h"

#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/utsname.h>
#include <time.h>
#include <unistd.h>

#include "daemon/core/store/claim_policy.h"
#include "daemon/io/store/checkpoint_directory.h"
#include "daemon/io/store/delete.h"
#include "daemon/io/store/directory.h"
#include "daemon/io/store/execute.h"
#include "proto/system/user_directory.h"
#include "proto/util/array.h"
#include "proto/wire/layout.h"
#include "proto/wire/users_file.h"

enum { NOTE_BYTES = 64, TAKE_TRIES_MAX = 3 };

static const uint64_t NOTE_AGE_MS_MAX = UINT64_C(30) * 24 * 3600 * 1000;

/* One name's claim, as far as a job has looked at it. */
struct claim {
	const struct files_place *place;
	struct files_directory claims;
	char name[STORED_NAME_BYTES];   /* of its directory */
	char file[CLAIMS_HOLDER_BYTES]; /* in that directory; "": there is none */
	bool has_foreign_files;
	bool has_ended;             /* the holder is known to be gone for good */
	bool is_wanted;             /* by a job that repairs what such a holder has left */
	struct claim_holder holder; /* if the file is another daemon's */
};

static uint64_t hash_of(const char *text)
{
	return layout_checksum(text, strlen(text));
}

void files_claims_holder(const char *runtime_dir, char ret_holder[CLAIMS_HOLDER_BYTES])
{
	FILE *file = fopen("/proc/sys/kernel/random/boot_id", "re");
	char boot[40] = "", identity[512];
	struct utsname host = {.nodename = ""};
	struct stat status = {.st_ino = 0};

	if (file) {
		(void)!fgets(boot, sizeof boot, file);
		fclose(file);
	}
	(void)uname(&host);
	/* Jobs with a private /tmp have different directories under one path. */
	(void)stat(runtime_dir, &status);
	snprintf(identity, sizeof identity, "%s %s %.200s %ju %ju", boot, host.nodename, runtime_dir,
		 (uintmax_t)status.st_dev, (uintmax_t)status.st_ino);
	snprintf(ret_holder, CLAIMS_HOLDER_BYTES, "%016" PRIx64 "@%.*s", hash_of(identity), CLAIM_NODE_BYTES - 1,
		 host.nodename[0] ? host.nodename : "unknown");
	for (char *at = ret_holder; *at; at++)
		if (*at == '/' || *at <= ' ' || *at > '~')
			*at = '_';
}

/* ---- files ---- */

/* Opens what it looks at, because only then does NFS ask the server. 0: it is not there. */
static uint64_t changed_ns(int directory, const char *path)
{
	const int fd = openat(directory, path, O_RDONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC);
	struct stat status;
	const bool is_there = fd >= 0 && fstat(fd, &status) == 0;

	if (fd >= 0)
		close(fd);
	return is_there ? ((uint64_t)status.st_mtim.tv_sec * 1000000000 + (uint64_t)status.st_mtim.tv_nsec) | 1 : 0;
}

static uint64_t age_ms(uint64_t time_ns)
{
	const uint64_t now_ms = (uint64_t)time(NULL) * 1000, then_ms = time_ns / 1000000;

	return now_ms > then_ms ? now_ms - then_ms : 0;
}

/* Sets a file's time. flags: O_CREAT or 0. -errno. */
static int touch(int directory, const char *path, int flags)
{
	const int fd = openat(directory, path, flags | O_WRONLY | O_NOFOLLOW | O_NONBLOCK | O_CLOEXEC, 0600);
	const int code = fd >= 0 && (futimens(fd, NULL) == 0 || flags) ? 0 : -errno;

	if (fd >= 0)
		close(fd);
	return code;
}

static void directory_remove(int claims, const char *name, const char *file)
{
	char path[STORED_NAME_BYTES + CLAIMS_HOLDER_BYTES];

	snprintf(path, sizeof path, "%s/%s", name, file);
	(void)unlinkat(claims, path, 0);
	(void)unlinkat(claims, name, AT_REMOVEDIR);
}

static void note_name(const char *kind, const char *holder, uint64_t number, char ret_name[NOTE_BYTES])
{
	snprintf(ret_name, NOTE_BYTES, "%%%s-%.*s-%016" PRIx64, kind, FILES_HOLDER_DIGITS, holder, number);
}

/* ---- one claim ---- */

/* files_directory_close must follow, also after a failure. */
static int claim_open(const struct files_place *place, const char *base, bool creates, struct claim *ret_claim)
{
	struct reason ignored;
	int code;

	*ret_claim = (struct claim){.place = place};
	generation_directory_write(base, ret_claim->name);
	code = files_directory_open(place, "claims", false, &ret_claim->claims, &ignored);
	if ((code != -ENOENT && code != -ENOTDIR) || !creates)
		return code;
	files_directory_close(place, &ret_claim->claims);
	return files_directory_open(place, "claims", true, &ret_claim->claims, &ignored);
}

static int file_take(void *context, const char *name)
{
	struct claim *claim = context;

	if (strspn(name, "0123456789abcdef") == FILES_HOLDER_DIGITS && name[FILES_HOLDER_DIGITS] == '@' && name[FILES_HOLDER_DIGITS + 1] &&
	    strlen(name) < sizeof claim->file)
		strcpy(claim->file, name);
	else
		claim->has_foreign_files = true;
	return 0;
}

static bool is_own(const struct claim *claim)
{
	return strcmp(claim->file, claim->place->holder) == 0;
}

/*
 * Whether the holder was another job's daemon on this node, and has died with all processes that could restart it. A batch system
 * may kill a daemon just after its last checkpoint, and the next job or step need not wait for its claim to expire.
 */
static bool holder_has_ended(const struct claim *claim)
{
	char runtime_dir[RUNTIME_DIR_BYTES], holder[CLAIMS_HOLDER_BYTES], path[RUNTIME_DIR_BYTES + 16];
	struct flock all = {.l_type = F_WRLCK, .l_whence = SEEK_SET};
	const char *own = claim->place->runtime_dir;
	int fd;

	if (!own || !user_directory_follow(own, claim->name, runtime_dir) || strcmp(runtime_dir, own) == 0)
		return false;
	files_claims_holder(runtime_dir, holder);
	snprintf(path, sizeof path, "%s/" USERS_FILE_NAME, runtime_dir);
	fd = strcmp(holder, claim->file) == 0 ? open(path, O_RDWR | O_NOFOLLOW | O_CLOEXEC) : -1;
	if (fd < 0)
		return false;
	(void)fcntl(fd, F_GETLK, &all);
	close(fd);
	return all.l_type == F_UNLCK;
}

/* Tells the clients on this node whether this daemon has the name. */
static void name_announce(const struct files_place *place, const char *name, bool is_held)
{
	if (place->runtime_dir && is_held)
		user_directory_link(place->runtime_dir, name);
	else if (place->runtime_dir)
		user_directory_unlink(place->runtime_dir, name);
}

/* Finds out who has the claim. */
static void claim_read(struct claim *claim)
{
	struct reason ignored;
	uint64_t time_ns = 0;
	int fd, code;

	claim->file[0] = '\0';
	claim->holder = (struct claim_holder){.node = ""};
	code = files_directory_open_in(claim->place, claim->claims.fd, claim->name, false, &fd, &ignored);
	claim->has_foreign_files = code == -ENOTDIR || code == -ELOOP;
	if (code)
		return;
	(void)files_directory_list(claim->place, fd, claim->name, file_take, claim, &ignored);
	if (claim->file[0])
		time_ns = changed_ns(fd, claim->file);
	close(fd);
	if (!claim->file[0] || is_own(claim))
		return;
	sentence_escape(claim->holder.node, sizeof claim->holder.node, claim->file + FILES_HOLDER_DIGITS + 1);
	claim->holder.beat = (hash_of(claim->file) ^ time_ns) | 1;
	claim->holder.age_ms = time_ns ? age_ms(time_ns) : 0;
	claim->has_ended = holder_has_ended(claim);
	if (claim->has_ended)
		claim->holder.age_ms += CLAIM_SILENCE_MS + 1;
}

/* -ENOTEMPTY: somebody has the claim. */
static int claim_create(const struct claim *claim)
{
	const int claims = claim->claims.fd;
	char draft[NOTE_BYTES], path[NOTE_BYTES + CLAIMS_HOLDER_BYTES];
	int code;

	note_name("new", claim->place->holder, (uint64_t)gettid(), draft);
	snprintf(path, sizeof path, "%s/%s", draft, claim->place->holder);
	if (mkdirat(claims, draft, 0700) != 0 && errno != EEXIST)
		return -errno;
	code = touch(claims, path, O_CREAT);
	/* Not every file system renames onto an empty directory. */
	(void)unlinkat(claims, claim->name, AT_REMOVEDIR);
	if (!code && renameat(claims, draft, claims, claim->name) != 0)
		code = errno == EEXIST ? -ENOTEMPTY : -errno;
	if (code)
		directory_remove(claims, draft, claim->place->holder);
	return code;
}

/* Removes the claim of a dead daemon. Of several that do so at once, each removes only that daemon's file. */
static void claim_break(const struct claim *claim)
{
	char note[NOTE_BYTES];

	note_name("lost", claim->file, hash_of(claim->name), note);
	if (touch(claim->claims.fd, note, O_CREAT) == 0)
		directory_remove(claim->claims.fd, claim->name, claim->file);
}

static bool is_lost(const struct claim *claim)
{
	char note[NOTE_BYTES];

	note_name("lost", claim->place->holder, hash_of(claim->name), note);
	return changed_ns(claim->claims.fd, note) != 0;
}

/* -ENOENT or -ESTALE: this daemon does not have the claim. */
static int claim_renew(const struct claim *claim)
{
	char path[STORED_NAME_BYTES + CLAIMS_HOLDER_BYTES];

	snprintf(path, sizeof path, "%s/%s", claim->name, claim->place->holder);
	return touch(claim->claims.fd, path, 0);
}

/* STATUS_EBUSY: another daemon has it; -errno. */
static int claim_take(struct claim *claim, uint64_t dead_beat)
{
	char note[NOTE_BYTES];
	int code = -ENOTEMPTY;

	for (int i = 0; i < TAKE_TRIES_MAX && code == -ENOTEMPTY; i++) {
		claim_read(claim);
		if (is_own(claim))
			return claim_renew(claim);
		if (claim->file[0] && claim->holder.beat != dead_beat && !(claim->has_ended && claim->is_wanted))
			return STATUS_EBUSY;
		if (claim->file[0]) {
			claim_break(claim);
		} else if (claim->has_foreign_files) {
			note_name("foreign", claim->place->holder, changed_ns(claim->claims.fd, claim->name), note);
			(void)renameat(claim->claims.fd, claim->name, claim->claims.fd, note);
		}
		code = claim_create(claim);
	}
	/* NFS may report a failure for a rename that it has repeated. */
	claim_read(claim);
	return is_own(claim) ? 0 : claim->file[0] || code == -ENOTEMPTY ? STATUS_EBUSY : code;
}

/* Whether another daemon has continued the run: it has a later checkpoint than this daemon knows. */
static bool has_advanced(const struct claim *claim, const struct known_checkpoint *known)
{
	struct files_names names = {NULL, 0, 0};
	struct files_directory model;
	struct reason ignored;
	uint64_t run_id = 0;

	if (known->run_id == 0)
		return false;
	if (files_model_open(claim->place, claim->name, &model, &ignored) == 0)
		(void)files_names_list(claim->place, model.fd, &files_checkpoints, &names, &ignored);
	for (size_t i = 0; i < names.count && run_id != known->run_id; i++)
		if (names.items[i].version > known->version && names.items[i].version != known->next_version)
			(void)files_run_id_read(claim->place, model.fd, &names.items[i], &run_id, &ignored);
	files_directory_close(claim->place, &model);
	free(names.items);
	return run_id == known->run_id;
}

/* Takes a free claim in order to write a run that is in memory. STATUS_EBUSY: that run is out of date; -errno. */
static int claim_retake(struct claim *claim, const struct store_job *job)
{
	int code;

	claim_read(claim);
	code = is_lost(claim) ? STATUS_EBUSY : claim_take(claim, 0);
	/* Only under the claim can nobody write between this check and the job. */
	if (code || !has_advanced(claim, &job->known))
		return code;
	directory_remove(claim->claims.fd, claim->name, claim->place->holder);
	return STATUS_EBUSY;
}

/* A new score changes only a manifest. The directory's time shows other daemons that the run may have changed. */
static void run_touch(const struct claim *claim)
{
	struct reason ignored;
	int all;

	if (files_directory_open_in(claim->place, claim->claims.root, "checkpoints", false, &all, &ignored) != 0)
		return;
	(void)utimensat(all, claim->name, NULL, AT_SYMLINK_NOFOLLOW);
	close(all);
}

/* ---- jobs ---- */

struct listing_of_name {
	struct store_job *job;
	int all;
};

static int directory_take(void *context, const char *name)
{
	const struct listing_of_name *listing = context;
	struct job_claim *result = &listing->job->claim;
	char base[MODEL_NAME_BYTES_MAX + 1];
	struct stored_directory directory;

	if (strncmp(name, listing->job->directory, strlen(listing->job->directory)) != 0 ||
	    !stored_name_parse(name, &directory))
		return 0;
	base_name_write(directory.model, base);
	if (strcmp(base, listing->job->name) != 0)
		return 0;
	result->stamp += hash_of(name) * (changed_ns(listing->all, name) | 1);
	return inventory_put(&result->listed, &directory) ? 0 : -ENOMEM;
}

/* Sets the job's `listed` and `stamp`. */
static void name_list(const struct files_place *place, struct store_job *job)
{
	struct files_directory all;
	struct reason ignored;
	int code = files_directory_open(place, "checkpoints", false, &all, &ignored);

	/* Where times are coarse, the end of another daemon's claim still shows. */
	job->claim.stamp = job->holder.node[0] ? 2 : 1;
	if (!code)
		code = files_directory_list(place, all.fd, "checkpoints", directory_take,
					    &(struct listing_of_name){job, all.fd}, &ignored);
	files_directory_close(place, &all);
	if (code)
		job->claim.stamp = 0;
}

struct claims_walk {
	struct claim *claim;
	struct job_claim *result; /* NULL: this daemon's claims are released instead */
};

static int survey_take(void *context, const char *name)
{
	const struct claims_walk *walk = context;
	struct job_claim *result = walk->result;
	struct claim *claim = walk->claim;
	struct claim_row row, *rows;

	if (strncmp(name, "%lost-", strlen("%lost-")) == 0 &&
	    age_ms(changed_ns(claim->claims.fd, name)) > NOTE_AGE_MS_MAX)
		(void)unlinkat(claim->claims.fd, name, 0);
	if (!generation_directory_parse(name, row.name))
		return 0;
	generation_directory_write(row.name, claim->name);
	claim_read(claim);
	if (!result && is_own(claim)) {
		run_touch(claim);
		name_announce(claim->place, row.name, false);
		directory_remove(claim->claims.fd, claim->name, claim->file);
	}
	if (!result || !claim->holder.node[0])
		return 0;
	rows = array_grow(result->rows, result->row_count, &result->row_capacity, sizeof *rows);
	if (!rows)
		return -ENOMEM;
	row.holder = claim->holder;
	rows[result->row_count++] = row;
	result->rows = rows;
	return 0;
}

static int claims_survey(struct claim *claim, struct job_claim *result)
{
	struct reason ignored;

	return files_directory_list(claim->place, claim->claims.fd, "claims", survey_take,
				    &(struct claims_walk){claim, result}, &ignored);
}

static int claim_do(struct claim *claim, struct store_job *job)
{
	char note[NOTE_BYTES];
	int code = 0;

	switch (job->claim.action) {
	case CLAIM_LOOK:
		claim_read(claim);
		break;
	case CLAIM_TAKE:
		claim->is_wanted = true;
		code = claim_take(claim, job->claim.dead_beat);
		/* A server that takes no writes delays the holder's renewals. This write makes it delay the waiter too. */
		if (code == STATUS_EBUSY)
			(void)futimens(claim->claims.fd, NULL);
		note_name("lost", claim->place->holder, hash_of(claim->name), note);
		if (!code)
			(void)unlinkat(claim->claims.fd, note, 0);
		break;
	case CLAIM_RENEW:
		code = claim_renew(claim) == 0 ? 0 : claim_retake(claim, job);
		break;
	case CLAIM_RELEASE:
		/* The stamp is of the last moment at which nobody else could write. */
		if (claim_renew(claim) == 0) {
			run_touch(claim);
			name_list(claim->place, job);
		}
		directory_remove(claim->claims.fd, claim->name, claim->place->holder);
		break;
	case CLAIM_SURVEY:
		return claims_survey(claim, &job->claim);
	}
	job->holder = claim->holder;
	return code;
}

struct parent_directory {
	const struct files_place *place;
	int fd;
};

static int subdirectory_clean(void *context, const char *name)
{
	const struct parent_directory *parent = context;
	struct reason ignored;
	int fd;

	if (files_directory_open_in(parent->place, parent->fd, name, false, &fd, &ignored) != 0)
		return 0;
	files_temporaries_delete(parent->place, fd);
	parent->place->calls->close(fd);
	return 0;
}

static void subdirectories_clean(const struct files_place *place, int fd)
{
	struct reason ignored;

	(void)files_directory_list(place, fd, ".", subdirectory_clean, &(struct parent_directory){place, fd}, &ignored);
}

/*
 * Deletes all that the name's last holder has not finished. A writer creates its temporary file, checks its claim, and
 * renames the file. So if it is only suspended, either that check or that rename will fail.
 */
static void unfinished_delete(struct workspace *workspace, const struct inventory *listed)
{
	const struct files_place *place = workspace->place;
	struct files_directory model;
	struct reason ignored;

	for (size_t i = 0; i < listed->count; i++) {
		if (files_model_open(place, listed->items[i]->name, &model, &ignored) == 0) {
			files_leftovers_delete(place, model.fd, &ignored);
			subdirectories_clean(place, model.fd);
		}
		files_directory_close(place, &model);
		if (listed->items[i]->archived_s == 0 &&
		    workspace_snapshots(workspace, listed->items[i]->model, false, &ignored) == 0)
			subdirectories_clean(place, workspace->cursor.fd);
	}
}

/* The name's last holder may have died between two renames. */
static void name_repair(const struct files_place *place, struct store_job *job)
{
	struct workspace workspace;
	struct reason ignored;

	if (job->claim.listed.count == 0)
		return;
	if (workspace_open(place, job, false, &ignored, &workspace) == 0) {
		unfinished_delete(&workspace, &job->claim.listed);
		(void)files_plan_run(&workspace, plan_repair_name, &ignored);
	}
	workspace_close(&workspace);
	if (job->directories.count > 0)
		name_list(place, job);
}

int files_claim(const struct files_place *place, struct store_job *job)
{
	const enum claim_action action = job->claim.action;
	struct claim claim;
	int code = claim_open(place, job->name, action == CLAIM_TAKE, &claim);

	if (action == CLAIM_RELEASE)
		name_announce(place, job->name, false);
	if (!code)
		code = claim_do(&claim, job);
	if (action == CLAIM_TAKE || action == CLAIM_RENEW)
		name_announce(place, job->name, code != STATUS_EBUSY);
	files_directory_close(place, &claim.claims);
	if (action == CLAIM_LOOK || action == CLAIM_TAKE)
		name_list(place, job);
	if (action == CLAIM_TAKE && !code)
		name_repair(place, job);
	return code;
}

bool files_claims_is_in_use(const struct files_place *place, const char *directory)
{
	char base[MODEL_NAME_BYTES_MAX + 1];
	struct stored_directory parsed;
	struct claim claim;

	if (!place->holder || !stored_name_parse(directory, &parsed))
		return false;
	base_name_write(parsed.model, base);
	if (claim_open(place, base, false, &claim) == 0)
		claim_read(&claim);
	files_directory_close(place, &claim.claims);
	return claim.holder.node[0] && claim.holder.age_ms <= CLAIM_SILENCE_MS;
}

void files_claims_release_all(const struct files_place *place)
{
	struct claim claim;

	if (claim_open(place, "", false, &claim) == 0)
		(void)claims_survey(&claim, NULL);
	files_directory_close(place, &claim.claims);
}

/* ---- other jobs ---- */

static bool is_fenced(const void *context)
{
	const struct claim_guard *guard = context;
	const int code = touch(guard->claims_fd, guard->path, 0);

	return code == -ENOENT || code == -ESTALE;
}

/* Takes the claim for one job. */
static int claim_borrow(struct claim *claim, const struct store_job *job)
{
	if (claim_job_uses_memory(job->kind))
		return claim_retake(claim, job);
	claim_read(claim);
	return claim_take(claim, claim_job_dead_beat(job->kind, &claim->holder));
}

int files_claims_enter(struct files_place *place, struct store_job *job, struct claim_guard *ret_guard)
{
	struct claim claim;
	int code;

	*ret_guard = (struct claim_guard){.claims_fd = -1};
	if (!place->holder)
		return 0;
	code = claim_open(place, job->base, true, &claim);
	if (!code && claim_renew(&claim) != 0) {
		code = claim_borrow(&claim, job);
		ret_guard->is_temporary = code == 0;
	}
	if (!code)
		ret_guard->claims_fd = fcntl(claim.claims.fd, F_DUPFD_CLOEXEC, 0);
	files_directory_close(place, &claim.claims);
	if (ret_guard->claims_fd >= 0) {
		snprintf(ret_guard->path, sizeof ret_guard->path, "%s/%s", claim.name, place->holder);
		place->is_fenced = is_fenced;
		place->fence = ret_guard;
	}
	if (code != STATUS_EBUSY)
		return 0;
	job->holder = claim.holder;
	job->is_taken_over = true;
	if (job->kind == JOB_FIND || job->kind == JOB_READ)
		return code;
	return reason_set(&job->reason, code, "a daemon on %s has taken over the name '%s': give each job its own name",
			  claim.holder.node[0] ? claim.holder.node : "another node", job->base);
}

void files_claims_leave(const struct files_place *place, const struct store_job *job, const struct claim_guard *guard)
{
	char name[STORED_NAME_BYTES];

	if (guard->claims_fd < 0)
		return;
	generation_directory_write(job->base, name);
	if (guard->is_temporary)
		directory_remove(guard->claims_fd, name, place->holder);
	close(guard->claims_fd);
}

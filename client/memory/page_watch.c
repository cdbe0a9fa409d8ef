/*
 * Write-protects pages, and scans for those that have lost the protection. See page_watch.h.
 */
#include "client/memory/page_watch.h"

#include <fcntl.h>
#include <linux/userfaultfd.h>
#include <pthread.h>
#include <sys/ioctl.h>
#include <sys/syscall.h>
#include <unistd.h>

/* The headers of older systems lack these. See PAGEMAP_SCAN(2const) and userfaultfd(2). */
enum {
	USER_MODE_ONLY = 1,
	FEATURE_WP_UNPOPULATED = 1 << 13,
	FEATURE_WP_ASYNC = 1 << 15,
	SCAN_WP_MATCHING = 1 << 0,
	SCAN_CHECK_WPASYNC = 1 << 1,
	CATEGORY_WRITTEN = 1 << 1,
};

struct scan {
	uint64_t size, flags, start, end, walk_end, vec, vec_len, max_pages;
	uint64_t category_inverted, category_mask, category_anyof_mask, return_mask;
};

/* A page can belong to only one userfaultfd, so the process has one for all callers. */
static struct {
	pthread_mutex_t lock;
	uint32_t user_count;
	int faults, pagemap; /* -1: not open */
	uint64_t mark;       /* counts protections, because each one hides earlier writes from all callers */
} watch = {.lock = PTHREAD_MUTEX_INITIALIZER, .faults = -1, .pagemap = -1, .mark = 1};

static void files_close(void)
{
	if (watch.faults >= 0)
		close(watch.faults);
	if (watch.pagemap >= 0)
		close(watch.pagemap);
	watch.faults = watch.pagemap = -1;
}

static void files_open(void)
{
	struct uffdio_api api = {.api = UFFD_API, .features = FEATURE_WP_ASYNC | FEATURE_WP_UNPOPULATED};

	watch.faults = (int)syscall(SYS_userfaultfd, O_CLOEXEC | USER_MODE_ONLY);
	watch.pagemap = open("/proc/self/pagemap", O_RDONLY | O_CLOEXEC);
	if (watch.faults < 0 || watch.pagemap < 0 || ioctl(watch.faults, UFFDIO_API, &api) != 0)
		files_close();
}

static void watch_lock(void)
{
	pthread_mutex_lock(&watch.lock);
}

static void watch_unlock(void)
{
	pthread_mutex_unlock(&watch.lock);
}

/* The files refer to the parent's memory. */
static void child_begin(void)
{
	files_close();
	watch_unlock();
}

static void forks_follow(void)
{
	(void)pthread_atfork(watch_lock, watch_unlock, child_begin);
}

void page_watch_begin(void)
{
	static pthread_once_t once = PTHREAD_ONCE_INIT;

	pthread_once(&once, forks_follow);
	watch_lock();
	watch.user_count++;
	if (watch.faults < 0)
		files_open();
	watch_unlock();
}

void page_watch_end(void)
{
	watch_lock();
	if (--watch.user_count == 0)
		files_close();
	watch_unlock();
}

/* Returns 0 if no page is written and 1 if one is, or -1 if they are not watched. */
static int pages_scan(struct uffdio_range range, uint64_t flags)
{
	uint64_t region[3];
	const bool protects = flags & SCAN_WP_MATCHING;
	struct scan scan = {
		.size = sizeof(scan),
		.flags = flags | SCAN_CHECK_WPASYNC,
		.start = range.start,
		.end = range.start + range.len,
		.vec = protects ? 0 : (uintptr_t)region,
		.vec_len = !protects,
		.max_pages = !protects,
		.category_mask = CATEGORY_WRITTEN,
		.return_mask = CATEGORY_WRITTEN,
	};

	return ioctl(watch.pagemap, _IOWR('f', 16, struct scan), &scan);
}

static void pages_protect(struct uffdio_range range)
{
	struct uffdio_register request = {.range = range, .mode = 1 << 1 /* UFFDIO_REGISTER_MODE_WP */};

	if (ioctl(watch.faults, UFFDIO_REGISTER, &request) != 0)
		return;
	watch.mark++;
	(void)pages_scan(range, SCAN_WP_MATCHING);
}

bool page_watch_is_untouched(const void *pages, uint64_t bytes, uint64_t *mark)
{
	const struct uffdio_range range = {.start = (uintptr_t)pages, .len = bytes};
	bool is_untouched = false;

	watch_lock();
	if (watch.faults >= 0 && pages_scan(range, 0) == 0)
		is_untouched = *mark == watch.mark;
	else if (watch.faults >= 0)
		pages_protect(range);
	*mark = watch.mark;
	watch_unlock();
	return is_untouched;
}

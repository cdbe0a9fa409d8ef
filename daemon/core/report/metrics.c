/*
 * Writes what is shown of the daemon, its process and its users. See metrics.h.
 */
#include "daemon/core/report/metrics.h"

#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>

#include "daemon/core/average/kernel.h"
#include "daemon/core/catalog/limits.h"
#include "daemon/core/lifecycle/loader.h"
#include "daemon/core/model/owner.h"
#include "daemon/core/report/metrics_models.h"
#include "daemon/core/state/service_state.h"
#include "proto/util/name.h"

static const struct {
	uint64_t most_us;
	const char *le; /* seconds, as OpenMetrics wants them */
} buckets[METRICS_BUCKET_COUNT] = {
	{ 100, "0.0001" }, { 300, "0.0003" }, { 1000, "0.001" },   { 3000, "0.003" },   { 10000, "0.01" },
	{ 30000, "0.03" }, { 100000, "0.1" }, { 300000, "0.3" },   { 1000000, "1.0" },  { 3000000, "3.0" },
	{ 10000000, "10.0" }, { 30000000, "30.0" },
};

void metrics_time_add(struct metrics_times *times, uint64_t time_us)
{
	int i = 0;

	while (i < METRICS_BUCKET_COUNT && time_us > buckets[i].most_us)
		i++;
	times->counts[i]++;
	times->sum_us += time_us;
}

/* ---- the daemon -------------------------------------------------------------------------------------------------- */

/* Writes a counter. "apply_us" is shown as emad_apply_seconds. */
static void counter(struct exposition *page, const char *name, const char *help, uint64_t value)
{
	size_t bytes = strlen(name);
	bool is_time = name_ends(name, "_us"), is_bytes = name_ends(name, "_bytes");
	char shown[80];

	snprintf(shown, sizeof shown, "emad_%.*s%s", (int)(is_time ? bytes - 3 : bytes), name,
	         is_time ? "_seconds" : "");
	/* Makes "seconds" of the "microseconds" with which the help begins. */
	if (is_time && strncmp(help, "microseconds", 12) == 0)
		help += 5;
	exposition_family(page, COUNTER, shown, is_time ? "seconds" : is_bytes ? "bytes" : "", help);
	exposition_sample(page, NULL, NULL, NULL, is_time ? (double)value / 1e6 : (double)value);
}

static void times_write(struct exposition *page, const struct metrics_times *times)
{
	uint64_t count = 0;

	exposition_family(page, HISTOGRAM, "emad_update_duration_seconds", "seconds",
	                  "duration of an update");
	for (int i = 0; i <= METRICS_BUCKET_COUNT; i++) {
		count += times->counts[i];
		fprintf(page->file, "%s_bucket{le=\"%s\"} %" PRIu64 "\n", page->name,
		        i < METRICS_BUCKET_COUNT ? buckets[i].le : "+Inf", count);
	}
	fprintf(page->file, "%s_sum", page->name);
	exposition_number(page, (double)times->sum_us / 1e6);
	fprintf(page->file, "%s_count %" PRIu64 "\n", page->name, count);
}

static void daemon_write(struct exposition *page, const struct service *service)
{
	exposition_family(page, INFO, "emad_build", "", "the daemon, and the instructions that it averages with");
	fprintf(page->file, "emad_build_info{");
	exposition_label(page, "", "version", service->facts.agent);
	exposition_label(page, ",", "kernel", kernel_best()->name);
	fputs("} 1\n", page->file);
	exposition_gauge(page, "emad_start_time_seconds", "seconds", "when the daemon started, since 1970",
	                 (double)service->facts.started_us / 1e6);
	exposition_gauge(page, "emad_recovering", "", "1 while models are being recovered at the start",
			 loader_is_starting(service));
	exposition_gauge(page, "emad_workers", "", "threads that average", (double)service->facts.worker_count);
	exposition_gauge(page, "emad_models", "", "models that are there", (double)metrics_models_count(service, page->viewer));
	exposition_gauge(page, "emad_models_limit", "", "models that may be there (models-max)",
	                 (double)service->settings.model_count_max);
	exposition_gauge(page, "emad_memory_bytes", "bytes", "shared memory of all models", (double)service_memory_bytes(service));
	exposition_gauge(page, "emad_memory_limit_bytes", "bytes", "shared memory that models may take (memory-max)",
	                 (double)service->settings.memory_bytes_max);
	exposition_gauge(page, "emad_waiting_requests", "", "requests that wait for something", (double)service->shares.held[SHARE_WAITS]);
	exposition_gauge(page, "emad_waiting_requests_limit", "", "requests that may wait (waiting-max)",
	                 (double)service->settings.waiting_count_max);
#define X(name, text) counter(page, #name, text, service->counters.name);
	COUNTERS(X)
#undef X
	times_write(page, &service->update_times);
}

/* Writes what the process uses, under the names that Prometheus clients use for every program. */
static void process_write(struct exposition *page, const struct service *service)
{
	struct process_facts facts;

	if (!service->host.process_read(service->host.context, &facts))
		return;
	exposition_family(page, COUNTER, "process_cpu_seconds", "seconds", "CPU time, in user and kernel mode");
	exposition_sample(page, NULL, NULL, NULL, (double)facts.cpu_us / 1e6);
	exposition_gauge(page, "process_start_time_seconds", "seconds", "when the process started, since 1970",
	                 (double)service->facts.started_us / 1e6);
	exposition_gauge(page, "process_resident_memory_bytes", "bytes", "memory of the process, models among it",
	                 (double)facts.resident_bytes);
	exposition_gauge(page, "process_virtual_memory_bytes", "bytes", "address space of the process",
	                 (double)facts.virtual_bytes);
	exposition_gauge(page, "process_open_fds", "", "files and sockets that are open", (double)facts.open_file_count);
	exposition_gauge(page, "process_max_fds", "", "files and sockets that may be open", (double)facts.open_file_count_max);
	exposition_gauge(page, "process_threads", "", "threads of the process", (double)facts.thread_count);
}

static void disk_write(struct exposition *page, const struct service *service)
{
	struct disk_facts disk = service->disk;

	if (service->host.disk_read)
		service->host.disk_read(service->host.context, &disk);
	if (disk.size_bytes == 0)
		return;
	exposition_gauge(page, "emad_disk_size_bytes", "bytes", "size of the state directory's file system", (double)disk.size_bytes);
	exposition_gauge(page, "emad_disk_free_bytes", "bytes", "free space there; on a network file system, before the latest write",
	                 (double)disk.free_bytes);
}

/* Writes what each user's models take. False: there is no memory for the sums. */
static bool users_write(struct exposition *page, const struct service *service)
{
	const struct settings *settings = &service->settings;
	struct owner_sum *sums;
	uint32_t count;
	char uid[24], owner[OWNER_TEXT_BYTES];

	if (settings->owner_memory_bytes_max > 0)
		exposition_gauge(page, "emad_user_memory_limit_bytes", "bytes", "shared memory that the models of one user may take "
		                 "(memory-max-per-user)", (double)settings->owner_memory_bytes_max);
	if (settings->owner_model_count_max > 0)
		exposition_gauge(page, "emad_user_models_limit", "", "models that one user may have (models-max-per-user)",
		                 (double)settings->owner_model_count_max);
	if (settings->owner_disk_bytes_max > 0)
		exposition_gauge(page, "emad_user_disk_limit_bytes", "bytes", "disk space that the runs of one user may take "
		                 "(disk-max-per-user)", (double)settings->owner_disk_bytes_max);
	sums = owner_sums(service, page->viewer, &count);
	if (!sums)
		return false;
	for (int what = 0; count > 0 && what < 3; what++) {
		if (what == 0)
			exposition_family(page, GAUGE, "emad_user_memory_bytes", "bytes", "shared memory of one user's models");
		else if (what == 1)
			exposition_family(page, GAUGE, "emad_user_models", "", "models of one user");
		else
			exposition_family(page, GAUGE, "emad_user_disk_bytes", "bytes", "disk space of one user's runs");
		for (uint32_t i = 0; i < count; i++) {
			const uint64_t values[] = { sums[i].memory_bytes, sums[i].model_count, sums[i].disk_bytes };

			snprintf(uid, sizeof uid, "%" PRId64, sums[i].owner.uid);
			owner_text(&sums[i].owner, owner);
			exposition_sample(page, NULL, "uid", sums[i].owner.token[0] ? owner : sums[i].owner.uid < 0 ? "unknown" : uid,
			                  (double)values[what]);
		}
	}
	free(sums);
	return true;
}

char *metrics_text(const struct service *service, const struct viewer *viewer, bool open)
{
	char *text = NULL;
	size_t text_bytes;
	struct exposition page = { .file = open_memstream(&text, &text_bytes), .viewer = viewer, .open = open };
	bool is_whole;

	if (!page.file)
		return NULL;
	daemon_write(&page, service);
	process_write(&page, service);
	disk_write(&page, service);
	is_whole = users_write(&page, service);
	metrics_models_write(&page, service);
	if (open)
		fputs("# EOF\n", page.file);
	is_whole = is_whole && !ferror(page.file);
	if (fclose(page.file) == 0 && is_whole)
		return text;
	free(text);
	return NULL;
}

/*
 * Reads the kernel's counters of CPU time. See idle_cpus.h.
 */
#include "daemon/io/idle_cpus.h"

#include <assert.h>
#include <ctype.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

/* /proc/stat counts in hundredths of a second, so a shorter interval would be mostly rounding. */
enum { INTERVAL_US = 250 * 1000 };

uint64_t idle_cpus_read_us(const char *path, const cpu_set_t *cpus)
{
	FILE *file = fopen(path, "re");
	uint64_t ticks = 0;
	char line[256];

	if (!file)
		return 0;
	/* The file begins with the sum, "cpu", and then has a line "cpuN user nice system idle iowait ..." for each. */
	while (fgets(line, sizeof line, file) && strncmp(line, "cpu", 3) == 0) {
		enum { CPU, IDLE = 4, IOWAIT, FIELD_COUNT };
		uint64_t fields[FIELD_COUNT];
		char *at = line + 3;

		if (!isdigit((unsigned char)*at))
			continue;
		for (int i = 0; i < FIELD_COUNT; i++)
			fields[i] = strtoull(at, &at, 10);
		if (CPU_ISSET(fields[CPU], cpus))
			ticks += fields[IDLE] + fields[IOWAIT];
	}
	(void)fclose(file);
	return ticks * (1000000 / (uint64_t)sysconf(_SC_CLK_TCK));
}

static struct cpu_sample sample_take(uint64_t monotonic_us)
{
	struct timespec own = {0};
	cpu_set_t cpus;

	CPU_ZERO(&cpus);
	(void)sched_getaffinity(0, sizeof cpus, &cpus);
	(void)clock_gettime(CLOCK_PROCESS_CPUTIME_ID, &own);
	return (struct cpu_sample){
		.monotonic_us = monotonic_us,
		.idle_us = idle_cpus_read_us("/proc/stat", &cpus),
		.own_us = (uint64_t)own.tv_sec * 1000000 + (uint64_t)own.tv_nsec / 1000,
		.quota = cpu_quota("/proc/self/cgroup", "/sys/fs/cgroup"),
	};
}

static uint64_t less(uint64_t from, uint64_t taken)
{
	return from > taken ? from - taken : 0;
}

uint32_t idle_cpus_between(const struct cpu_sample *before, const struct cpu_sample *after)
{
	const uint64_t elapsed_us = after->monotonic_us - before->monotonic_us;
	uint64_t unused_us = less(after->idle_us, before->idle_us), count;

	assert(after->monotonic_us > before->monotonic_us);
	/* A counter that could not be read, or another quota, spoils one interval. */
	if (before->idle_us == 0 || before->quota.cpu_count != after->quota.cpu_count)
		return 0;
	if (after->quota.cpu_count != UINT64_MAX) {
		const uint64_t used_us = after->quota.used_us - before->quota.used_us;
		const uint64_t left_us = less(after->quota.cpu_count * elapsed_us, used_us);

		if (after->quota.used_us == UINT64_MAX)
			return 0;
		unused_us = left_us < unused_us ? left_us : unused_us;
	}
	/*
	 * What the daemon has used counts as its own, although it may have displaced others. So half a CPU must stay
	 * unused, or the count falls in each interval until the others have what they want.
	 */
	count = less(unused_us + after->own_us - before->own_us, elapsed_us / 2) / elapsed_us;
	return count < CPU_SETSIZE ? (uint32_t)count : CPU_SETSIZE;
}

void idle_cpus_init(struct idle_cpus *idle, uint64_t monotonic_us)
{
	*idle = (struct idle_cpus){.sample = sample_take(monotonic_us)};
}

uint32_t idle_cpus_count(struct idle_cpus *idle, uint64_t monotonic_us)
{
	if (monotonic_us >= idle->sample.monotonic_us + INTERVAL_US) {
		const struct cpu_sample sample = sample_take(monotonic_us);

		idle->count = idle_cpus_between(&idle->sample, &sample);
		idle->sample = sample;
	}
	return idle->count;
}

/*
 * Measures how many CPUs other processes leave to the daemon, within its affinity and its cgroup's quota.
 *
 * SCHED_IDLE would need no measurement, but it gives way only within one cgroup, it uses up a quota like any other
 * policy, and an update would wait for a thread that is preempted in the middle of a block.
 */
#pragma once

#include <sched.h>
#include <stdint.h>

#include "proto/system/memory_group.h"

/* Counters of CPU time at one moment. */
struct cpu_sample {
	uint64_t monotonic_us;
	uint64_t idle_us; /* of the CPUs that the daemon may run on */
	uint64_t own_us;  /* of the daemon */
	struct cpu_quota quota;
};

struct idle_cpus {
	struct cpu_sample sample; /* the latest */
	uint32_t count;           /* between that sample and the one before */
};

/* Takes the first sample. Until the second one, no CPU counts as idle. */
void idle_cpus_init(struct idle_cpus *idle, uint64_t monotonic_us);

/* Returns how many threads the daemon can keep busy without taking time from others. Measures four times a second. */
uint32_t idle_cpus_count(struct idle_cpus *idle, uint64_t monotonic_us);

/* The same count for the time between two samples. */
uint32_t idle_cpus_between(const struct cpu_sample *before, const struct cpu_sample *after);

/* The time that these CPUs have been idle, from a file like /proc/stat. 0 if it cannot be read. */
uint64_t idle_cpus_read_us(const char *path, const cpu_set_t *cpus);

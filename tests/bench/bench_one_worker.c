/*
 * The daemon for rows_workers.py on up to four CPUs, all of which the real one uses anyway. It has one worker while
 * nobody waits. It also takes one CPU more than the real one would, which leaves half a CPU unused and so could never
 * get a second of two. Its neighbors are therefore no better off than the real one's.
 */
#include "daemon/core/config/config.h"
#include "daemon/io/idle_cpus.h"

void __real_config_resolve(struct config *config, const struct config_host *host);
uint32_t __real_idle_cpus_count(struct idle_cpus *idle, uint64_t monotonic_us);
void __wrap_config_resolve(struct config *config, const struct config_host *host);
uint32_t __wrap_idle_cpus_count(struct idle_cpus *idle, uint64_t monotonic_us);

void __wrap_config_resolve(struct config *config, const struct config_host *host)
{
	__real_config_resolve(config, host);
	config->worker_count = 1;
}

uint32_t __wrap_idle_cpus_count(struct idle_cpus *idle, uint64_t monotonic_us)
{
	return __real_idle_cpus_count(idle, monotonic_us) + 1;
}

/*
 * The daemon with one worker while nobody waits. The real one uses all of up to four CPUs anyway, so on a small host
 * only this one has idle CPUs to take. See rows_workers.py.
 */
#include "daemon/core/config/config.h"

void __real_config_resolve(struct config *config, const struct config_host *host);
void __wrap_config_resolve(struct config *config, const struct config_host *host);

void __wrap_config_resolve(struct config *config, const struct config_host *host)
{
	__real_config_resolve(config, host);
	config->worker_count = 1;
}

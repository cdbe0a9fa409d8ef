/*
 * Follows a job's state from host to host, by the nodes' records of reads. See stored_run.h.
 */
#include "client/files/input_file.h"
#include "client/stored/stored_run.h"
#include "proto/format/read_record.h"

#include <errno.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>

/* A record that is missing or damaged stays empty, and so proves nothing. */
static void record_read(const struct stored_node *node, const char *model, struct read_record *record)
{
	char name[GENERATION_DIRECTORY_BYTES], path[PATH_MAX];
	struct input_file file;
	struct reason ignored;

	generation_directory_write(model, name);
	if (snprintf(path, sizeof(path), "%s/checkpoints/%s/" READ_RECORD_NAME, node->path, name) >= PATH_MAX ||
	    input_file_open(path, true, &file, &ignored))
		return;
	if (file.file_bytes > sizeof(*record) || input_file_read(&file, 0, record, file.file_bytes, &ignored) ||
	    record->count > READ_COUNT_MAX || file.file_bytes < read_record_bytes(record))
		record->count = 0;
	input_file_close(&file);
}

/* Whether one of the nodes has computed the values of a seed. */
static bool is_computed(const struct stored_run *run, const struct read_record *records,
			const struct read_version *seed)
{
	for (const struct read_record *record = records; record < records + run->node_count; record++)
		for (const struct read_version *at = record->versions; at < record->versions + record->count; at++)
			for (size_t i = 0; i < READ_SUM_COUNT && at->step == seed->step; i++)
				if (at->origin == READ_COMPUTED &&
				    (at->sums[i] == seed->sums[0] ||
				     (seed->first_sums[0] != 0 && at->first_sums[i] == seed->first_sums[0])))
					return true;
	return false;
}

/* In another sharding only the first node's values can be compared, so any node speaks for a sharded one. */
static bool is_traced(const struct stored_run *run, const struct read_record *records, uint32_t node, uint64_t step)
{
	const bool is_sharded = run->nodes[node].head->mark.count > 1;

	for (uint32_t n = 0; n < run->node_count; n++)
		for (uint64_t i = 0; i < records[n].count && (is_sharded || n == node); i++) {
			const struct read_version *at = &records[n].versions[i];

			if (at->step == step && at->origin != READ_COMPUTED && is_computed(run, records, at))
				return true;
		}
	return false;
}

int stored_run_untraced(const struct stored_run *run, uint64_t step_max, uint64_t *ret_step)
{
	struct read_record *records = calloc(run->node_count, sizeof(*records));

	*ret_step = 0;
	if (!records)
		return -ENOMEM;
	for (uint32_t n = 0; n < run->node_count; n++)
		if (run->nodes[n].head)
			record_read(&run->nodes[n], run->model, &records[n]);
	for (uint32_t n = 0; n < run->node_count; n++) {
		for (uint64_t i = 0; i <= records[n].count; i++) {
			/* A node's first step was a seed too, even if its record is lost. */
			const struct read_version *at = i < records[n].count ? &records[n].versions[i] : NULL;
			const uint64_t step = at ? at->step : stored_node_first_step(&run->nodes[n]);

			if ((!at || at->origin != READ_COMPUTED) && *ret_step < step && step <= step_max &&
			    !is_traced(run, records, n, step))
				*ret_step = step;
		}
	}
	free(records);
	return 0;
}

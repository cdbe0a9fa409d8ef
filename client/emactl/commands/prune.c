/*
 * prune: thins the runs that are not training down to their results.
 */
#include "client/emactl/emactl.h"

#include "client/emactl/commands/list_terminal.h"
#include "client/emactl/requests/ask.h"
#include "client/emactl/requests/sweep.h"
#include "client/emactl/requests/whole_runs.h"
#include "client/emactl/terminal/format_number.h"
#include "client/runs/remove.h"
#include "proto/format/json_member.h"

#include <limits.h>
#include <string.h>
#include <unistd.h>

enum { PRUNE_DRY_RUN, PRUNE_SNAPSHOTS };

static const struct command_option PRUNE_OPTIONS[] = {
	[PRUNE_DRY_RUN] = {"dry-run", 'n', NULL, "only say what would be freed"},
	[PRUNE_SNAPSHOTS] = {"snapshots", 0, NULL, "also delete the snapshots, which tune and posthoc need"},
	{0},
};

/* The list already says what is spare, unless the name has files of other nodes or maybe of other users. */
static int row_prune(const struct emactl *emactl, struct emad_client *client, const json_t *row, uint64_t *ret_freed)
{
	const struct prune_options options = {emactl->values[PRUNE_DRY_RUN], emactl->values[PRUNE_SNAPSHOTS],
					      emactl->timeout_ms};
	const bool is_known = json_is_integer(json_object_get(row, "spare_bytes")) &&
			      member_number(row, "owner", UINT64_MAX) == geteuid() &&
			      strcmp(member_string(row, "state"), "disk") == 0;
	int code;

	*ret_freed = member_number(row, "spare_bytes", 0) +
		     (options.takes_snapshots ? member_number(row, "spare_snapshot_bytes", 0) : 0);
	if (json_is_string(json_object_get(row, "node")) || (is_known && (options.is_dry_run || *ret_freed == 0)))
		return 0;
	code = remove_spares(client, member_string(row, "model"), &options, ret_freed);
	if (code == EMAD_EBUSY && strcmp(list_state_text(row), "training") == 0)
		return 0;
	return code ? output_library_error(emactl, code) : 0;
}

static void row_print(const struct emactl *emactl, const json_t *row, uint64_t freed)
{
	const uint64_t before = member_number(row, "disk_bytes", 0), kept = before > freed ? before - freed : 0;
	const bool is_dry_run = emactl->values[PRUNE_DRY_RUN],
		   is_training = strcmp(list_state_text(row), "training") == 0;

	if (emactl->is_json) {
		(void)output_answer(emactl,
				    json_pack("{s:O, s:o, s:o, s:b, s:b}", "model", json_object_get(row, "model"),
					      "freed_disk_bytes", answer_number(freed), "kept_disk_bytes",
					      answer_number(kept), "training", is_training, "dry_run", is_dry_run));
	} else if (!emactl->is_quiet) {
		table_write_safe(stdout, member_string(row, "model"));
		printf(": %s %s, %s stay%s\n", is_dry_run ? "would free" : "freed", format_bytes(freed).text,
		       format_bytes(kept).text, is_training ? "; the run that is training is left alone" : "");
	}
}

static int rows_prune(const struct emactl *emactl, struct emad_client *client, const json_t *rows)
{
	uint64_t total = 0, snapshot_bytes = 0;
	int status = 0;

	for (size_t i = 0; i < json_array_size(rows); i++) {
		const json_t *row = json_array_get(rows, i);
		uint64_t freed;
		const int own_status = row_prune(emactl, client, row, &freed);

		status = status ? status : own_status;
		if (own_status)
			continue;
		row_print(emactl, row, freed);
		total += freed;
		snapshot_bytes += member_number(row, "spare_snapshot_bytes", 0);
	}
	if (!emactl->is_json && !emactl->is_quiet && json_array_size(rows) > 1)
		printf("Total: %s\n", format_bytes(total).text);
	(void)fflush(stdout);
	if (snapshot_bytes > 0 && !emactl->values[PRUNE_SNAPSHOTS])
		output_note(emactl, "--snapshots would free another %s.", format_bytes(snapshot_bytes).text);
	return status;
}

static int prune_run(struct emactl *emactl)
{
	struct emad_client *client;
	json_error_t complaint;
	json_t *answer;
	char *text;
	int code, status = ask_connect(emactl, &client);

	if (status)
		return status;
	code = whole_runs_list(client, NULL, emactl->timeout_ms, &text);
	answer = code ? NULL : fields_parse(text, &complaint);
	if (!code)
		emad_free(text);
	status = code ? output_library_error(emactl, code) : sweep_filter(emactl, json_object_get(answer, "models"));
	if (!status)
		status = rows_prune(emactl, client, json_object_get(answer, "models"));
	json_decref(answer);
	emad_client_close(client);
	return status;
}

const struct command COMMAND_PRUNE = {
	.name = "prune",
	.arguments = "PATTERN...",
	.argument_count_min = 1,
	.argument_count_max = UINT_MAX,
	.summary = "free disk, but keep each run's results",
	.text = "Deletes older checkpoints and evaluated versions of the models whose names match, as for 'emactl list'.\n"
		"Each run that is not training, archived ones too, keeps its last version, its best versions, marked\n"
		"checkpoints and all scores. Snapshots stay, unless you pass --snapshots. You can still continue the run.\n"
		"\nUnless you are an administrator of the daemon, it prunes only your own runs. If the nodes of a job have\n"
		"shared the state directory, it includes their files. The shards of an interrupted run keep their\n"
		"checkpoints, because its nodes may have stopped at different steps.\n"
		"\nJSON: one object a line: model, freed_disk_bytes, kept_disk_bytes, training (its current run is left\n"
		"alone), dry_run.\n",
	.options = PRUNE_OPTIONS,
	.examples = "  emactl prune 'sweep/*' --dry-run\n"
		    "  emactl prune 'sweep/*' run42/net --snapshots\n",
	.exits = "  0   done\n"
		 "  66  no model matches a pattern; nothing was deleted\n"
		 "  69  the daemon cannot be reached\n"
		 "  75  it did not answer in time\n"
		 "  77  this user may not use its socket, or does not own a run; the others are pruned\n",
	.run = prune_run,
};

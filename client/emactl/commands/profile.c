/*
 * profile: adds, changes and stops the averages of a model while it is trained.
 */
#include "client/emactl/emactl.h"

#include "client/emactl/requests/ask.h"
#include "client/emactl/terminal/table.h"
#include "proto/util/nearest.h"

#include <stdio.h>
#include <string.h>

/* Prints the report with a line for each profile. */
static void report_print(const char *report)
{
	char line[2048];

	while (*report) {
		const size_t bytes = strcspn(report, ";");

		snprintf(line, sizeof(line), "%.*s", (int)(bytes < sizeof(line) ? bytes : sizeof(line) - 1), report);
		table_write_safe(stdout, line);
		putchar('\n');
		report += bytes;
		report += strspn(report, "; ");
	}
}

static void change_print(const struct emactl *emactl, const char *report)
{
	if (emactl->is_json)
		output_answer(emactl, json_pack("{s:o, s:o}", "model", answer_text(emactl->arguments[1]), "report", answer_text(report)));
	else if (!emactl->is_quiet)
		report_print(report);
}

static int profiles_set(const struct emactl *emactl, struct emad_client *client, char **ret_report)
{
	return emad_profile_set(client, emactl->arguments[1], (const char *const *)&emactl->arguments[2],
	                        emactl->argument_count - 2, emactl->timeout_ms, ret_report);
}

static int profile_remove(const struct emactl *emactl, struct emad_client *client, char **ret_report)
{
	return emad_profile_remove(client, emactl->arguments[1], emactl->arguments[2], emactl->timeout_ms, ret_report);
}

static int profile_run(struct emactl *emactl)
{
	static const char *const VERBS[] = {"set", "remove", NULL};
	const char *verb = emactl->arguments[0], *nearest;
	const bool sets = strcmp(verb, "set") == 0;
	struct emad_client *client;
	char *report = NULL;
	int code, status;

	if (!sets && strcmp(verb, "remove") != 0) {
		nearest = nearest_close(verb, VERBS);
		return output_error(emactl, EMAD_EARGUMENT, "profile has no action '%s'; %s%s%s", verb,
		                    nearest ? "did you mean '" : "it knows ", nearest ? nearest : "set and remove",
		                    nearest ? "'?" : "");
	}
	if (!sets && emactl->argument_count > 3)
		return output_error(emactl, EMAD_EARGUMENT,
		                    "profile remove takes one EMA at a time: unexpected argument '%s'",
		                    emactl->arguments[3]);
	status = ask_connect(emactl, &client);
	if (status)
		return status;
	code = sets ? profiles_set(emactl, client, &report) : profile_remove(emactl, client, &report);
	if (code)
		status = output_library_error(emactl, code);
	else
		change_print(emactl, report);
	emad_free(report);
	emad_client_close(client);
	return status;
}

const struct command COMMAND_PROFILE = {
	.name = "profile",
	.arguments = "set|remove MODEL SPEC...",
	.argument_count_min = 3,
	.argument_count_max = 2 + 16,
	.summary = "add, change or remove the EMAs of a model",
	.text = "  emactl profile set MODEL NAME=SCHEDULE[;RULE]...\n"
		"      adds EMAs, or changes those of these names\n"
		"  emactl profile remove MODEL NAME\n"
		"      stops one and frees its memory\n"
		"\nTraining and readers continue, and the change applies from the next update. A new EMA starts from the\n"
		"next push. A changed one continues from its values and keeps its counts. If the trainer registers\n"
		"again, the profiles stay as you set them, whatever its script says, unless it registers with\n"
		"resume=adapt.\n"
		"\nA rule treats some tensors differently from the schedule's library. The first rule that matches a\n"
		"tensor applies:\n"
		"  copy=PATTERN           the latest value\n"
		"  freeze=PATTERN         the value at the start\n"
		"  average=PATTERN        average it nevertheless\n"
		"  average@DECAY=PATTERN  with a decay of its own\n"
		"  drop=PATTERN           not held at all\n"
		"In a PATTERN, * matches any characters, ? for one, [a-z] for one of a set, and [!a-z] for one outside of\n"
		"it. 'emactl explain' describes the schedules. Put quotes around the specification, because shells\n"
		"interpret ';' and '*'.\n"
		"\nPrints for each profile which tensors it averages, copies, freezes and drops, and by which rules.\n"
		"\nJSON: one object: model, report.\n",
	.examples = "  emactl profile set run42/net 'slow=yolo:decay=0.99995'\n"
		    "  emactl profile set run42/net 'ema=yolo;copy=*.running_*;average@0.99=lora_*;drop=head.*'\n"
		    "  emactl profile remove run42/net slow\n",
	.exits = "  0   done: the model averages by these profiles now\n"
		 "  64  the command line is wrong, or a name is not allowed\n"
		 "  65  the schedule or a rule is not valid, or it is the model's only profile\n"
		 "  66  no such model or profile\n"
		 "  69  the daemon cannot be reached\n"
		 "  71  not enough memory: the message says how much is needed\n"
		 "  75  it did not answer in time\n"
		 "  77  this user may not use its socket\n",
	.run = profile_run,
};

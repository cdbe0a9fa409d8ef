/*
 * Prints the page on schedules, proto/SCHEDULES.md: what holds for all schedules in prose, then each schedule from its row of the
 * table. `make schedules` writes the file, and a test compares it with the output. Plots and scaling of a single schedule are
 * left to `emactl explain`.
 */
#include "client/emactl/explain/explain.h"

#include "client/emactl/terminal/format_number.h"
#include "proto/schedule/schedule_text.h"

#include <math.h>
#include <stdio.h>
#include <string.h>

static const char INTRODUCTION[] =
	"# Schedules\n\n"
	"An EMA follows a model's weights by one rule: at each call,\n\n"
	"    ema = d * ema + (1 - d) * weights\n\n"
	"A *schedule* says what `d`, the *decay*, is at which call. The larger it is, the further back the EMA\n"
	"reaches: a constant decay averages over about `1/(1-d)` calls, so 0.99 over 100 and 0.9999 over 10,000.\n"
	"All but `constant` do what a library that people train with does, down to the first calls.\n\n"
	"`emactl explain SCHEDULE` shows the decays of any setting, and the range of each key; with `--plot` it draws\n"
	"the decays. `make schedules` writes this page.\n\n"
	"## Writing one\n\n"
	"```text\n"
	"yolo                                                a schedule\n"
	"yolo:decay=0.999,tau=500                            with keys\n"
	"ema=yolo:decay=0.999;copy=*.running_*;drop=head.*   a profile: a name, a schedule, rules\n"
	"```\n\n"
	"Keys that you omit have their defaults. They may also be called by the names that a library has for\n"
	"them, which follow the key in the tables below.\n\n"
	"**Which one?** The one your library has, when you migrate to emad: then nothing changes.\n"
	"Otherwise: `constant` when you know over how many calls you want to average; `yolo` or\n"
	"`timm:warmup=1` when the first weights are bad and should be forgotten soon; `power` when you do not\n"
	"know how long the EMA should be, because two of them can be recombined into any length\n"
	"afterwards; `swa` for the plain mean. `raw` means `constant:decay=0`: the latest weights.\n\n";

static const char RULES[] =
	"## Rules\n\n"
	"A schedule treats parameters, buffers and integers as its library does. Rules after the schedule\n"
	"say otherwise for the tensors that a pattern matches. The first rule that matches a name decides.\n\n"
	"| rule | what becomes of the tensor |\n"
	"|---|---|\n"
	"| `average=PATTERN` | averaged; integers and bools never are, so they pass on to the next rule |\n"
	"| `average@0.99=PATTERN` | averaged with a decay of its own, where the schedule has a key `decay` |\n"
	"| `copy=PATTERN` | the latest value |\n"
	"| `freeze=PATTERN` | the value at the start |\n"
	"| `drop=PATTERN` | not held at all |\n\n"
	"A pattern is compared with the whole canonical name (`model.0.conv.weight`, without what wrappers add).\n"
	"`*` matches any characters, dots too, or none; `?` one byte, of which a character beyond ASCII has several;\n"
	"`[a-z0]` one of these, and `[!a-z]` one that is none of these. In a shell a profile needs quotes:\n"
	"`'ema=yolo;copy=*.running_*'`. The pattern `@marked` matches the tensors that the trainer has marked\n"
	"(`marked=` of `Client.trainer`, `EMAD_TENSOR_MARKED`), however many they are and whatever their names.\n\n";

static const char STARTS[] =
	"## Starts\n\n"
	"An EMA starts as a copy of the weights that were pushed first. The first update is call 1.\n\n"
	"`optax` and `paddle` start at zero, as their libraries do. A mean that began at zero is too small by\n"
	"the share that the zero still has, `D`, the product of all decays; with `debias=1` it is divided by\n"
	"`1-D`, which makes it a weighted mean of the pushed weights alone. The daemon stores the corrected EMA,\n"
	"which is what readers see. Its decay is `d(n) * (1-D(n-1)) / (1-D(n))`.\n\n";

static const char GAPS[] =
	"## Gaps\n\n"
	"When `k` calls come as one, because pushes were skipped or coalesced, the EMA moves by all of\n"
	"them at once: by the product of their `k` decays, each taken at its own call number, with the steps\n"
	"spread evenly. That is exact if the weights did not change in between. For `power` and `edm`, whose formulas\n"
	"span any distance between two steps, it is one call.\n\n";

static const char WEIGHTS[] =
	"## Weights\n\n"
	"A push may have a weight `w`, such as its batch's tokens divided by their usual number. It\n"
	"then counts like `w` calls, which need not be a whole number:\n\n"
	"| schedule | what it does |\n"
	"|---|---|\n"
	"| `swa`, `power:gamma=0` | the mean of the pushes by their weights: `d = W/(W+w)`, `W` the sum of those before |\n"
	"| `power`, `edm` | their formulas, with weights as distances in place of steps |\n"
	"| all others | `d^w`; where `d` changes from call to call, each call counts by the part that the weight covers |\n\n"
	"The push that starts an EMA has no weight in it. Weights of any size are possible with `swa` and\n"
	"`power`, because only their ratios matter. The others need weights of about 1: divide yours by the largest.\n"
	"`emactl posthoc` looks at steps alone, so it is for unweighted EMAs.\n\n";

static const char KINDS[] =
	"## The schedules\n\n"
	"`n` is the number of the call, counted from 1, and `step` the trainer's step, or its count of images,\n"
	"whichever it pushes with. COPY: the EMA becomes the pushed weights. LERP d: it moves towards them by the\n"
	"rule above. NOOP: it stays as it is. Buffers are averaged, and integers and bools copied, where nothing else\n"
	"is said.\n\n";

/* ---- what holds for all --------------------------------------------------------------------------------------- */

static struct schedule schedule_of(const struct schedule_kind *kind)
{
	struct schedule schedule = {.kind = kind, .form = kind->form, .cadence = 1};

	for (uint32_t i = 0; i < kind->key_count; i++)
		schedule.values[i] = kind->keys[i].fallback;
	return schedule;
}

static void overview_write(const struct schedule_kind *kinds, size_t count)
{
	static const uint64_t CALLS[] = {1, 100, 1000, 10000};

	printf("## At a glance\n\nDecays at default settings, at the first call from each number on that does something:\n\n"
	       "| schedule | n = 1 | 100 | 1,000 | 10,000 | form |\n|---|---|---|---|---|---|\n");
	for (size_t i = 0; i < count; i++) {
		struct schedule schedule = schedule_of(&kinds[i]);

		printf("| [`%s`](#%s) |", kinds[i].name, kinds[i].name);
		for (size_t j = 0; j < sizeof(CALLS) / sizeof(*CALLS); j++)
			printf(" %s |", format_real(explain_decay(&schedule, CALLS[j]), 6).text);
		printf(" `%s` |\n", schedule_form_name(kinds[i].form));
	}
	putchar('\n');
}

static void common_write(void)
{
	size_t count;
	const struct schedule_key *keys = schedule_common_keys(&count);

	printf("## Keys of all schedules\n\n| key | values | default | meaning |\n|---|---|---|---|\n");
	for (size_t i = 0; i < count; i++) {
		/* Keys with words have no fixed default: the schedule has its own form, and the tensors' types decide on the precision. */
		printf("| `%s` | %s | %s | %s |\n", keys[i].name, explain_range(&keys[i]).text,
		       keys[i].words ? "" : explain_default(&keys[i]).text, keys[i].text);
	}
	printf("\nWith a decay of 0.9999, a float32 EMA stops moving once it is within 0.03%% of the weights,\n"
	       "because smaller updates are lost to rounding. Use `precision=f64` if that matters.\n\n"
	       "EMAs of bfloat16 and float16 weights are kept in float32. PyTorch's classes keep them in the\n"
	       "type of the weights, where at a decay of 0.9999 updates are lost to rounding, so that the\n"
	       "EMA stalls. To get their values bit for bit, set `precision=model`. It rounds after each\n"
	       "operation as they do, and takes up to three times as long.\n\n"
	       "The forms, with `s` the EMA and `x` the weights:\n\n"
	       "| form | computes | |\n"
	       "|---|---|---|\n");
	for (enum schedule_form form = FORM_LERP; form <= FORM_LAST; form++)
		printf("| `%s` | `%s` | %s |\n", schedule_form_name(form), explain_form(form),
		       form == FORM_MUL_ADD ? "in float32 bit-exact with the loop in PyTorch"
		       : form == FORM_FUSED ? "in float32 bit-exact with `torch.lerp` and `torch._foreach_lerp_` on the CPU"
		       : form == FORM_DIVIDE ? "the mean of `n` values, as PyTorch's `AveragedModel` computes it on the CPU"
		       : form == FORM_MUL_FUSED ? "in float32 bit-exact with `s.mul_(d).add_(x, alpha=1-d)` on the CPU"
		       : form == FORM_SUB_FUSED ? "in float32 bit-exact with `s.sub_(s-x, alpha=1-d)` on the CPU"
					    : "constant weights are kept bit for bit");
	putchar('\n');
}

static void scaling_write(const struct schedule_kind *kinds, size_t count)
{
	const char *separator = "";

	printf("## Another batch size\n\n"
	       "When the batch grows `K`-fold each call covers `K` times the samples, and the same settings\n"
	       "reach `K` times as far back. `emactl explain SCHEDULE --scale-batch K` writes those that reach as\n"
	       "far back in samples as before (`K` may be below 1). For `K` = 8 it makes %s of a `decay` of 0.9999, and\n"
	       "%s of a `tau` of 2000.\n\n",
	       format_real(pow(.9999, 8), 6).text, format_real(2000. / 8, 6).text);
	printf("These schedules cannot always be scaled, or need no scaling, and the command says why: ");
	for (size_t i = 0; i < count; i++) {
		if (kinds[i].is_scalable && kinds[i].scale_key < 0)
			continue;
		printf("%s`%s`", separator, kinds[i].name);
		separator = ", ";
	}
	printf(".\n`power` and `edm` stay as they are where the trainer's step counts samples.\n\n");
}

/* ---- one schedule --------------------------------------------------------------------------------------------- */

static void keys_write(const struct schedule_kind *kind)
{
	printf("| key | default | meaning |\n|---|---|---|\n");
	for (uint32_t i = 0; i < kind->key_count; i++) {
		const struct schedule_key *key = &kind->keys[i];
		const char *alias = key->aliases ? key->aliases : "";

		printf("| `%s`", key->name);
		for (size_t bytes; *alias; alias += bytes + strspn(alias + bytes, " ")) {
			bytes = strcspn(alias, " ");
			printf(", `%.*s`", (int)bytes, alias);
		}
		printf(" | %s | %s%s%s |\n", explain_default(key).text, key->text, key->words ? ": " : "",
		       key->words ? explain_range(key).text : "");
	}
	putchar('\n');
}

/* Says how buffers are treated, unless it is as in most schedules, which the introduction describes. */
static void buffers_write(const struct schedule_kind *kind)
{
	if (kind->float_buffer == ENTRY_AVERAGE && kind->integer == ENTRY_COPY && kind->buffers_key < 0)
		return;
	printf("Buffers: %s", explain_entry(kind->float_buffer));
	if (kind->integer != kind->float_buffer)
		printf("; integers and bools: %s", explain_entry(kind->integer));
	if (kind->buffers_key >= 0)
		printf(". With `%s=1`, buffers are %s, and integers and bools %s", kind->keys[kind->buffers_key].name,
		       explain_entry(ENTRY_AVERAGE), explain_entry(kind->integer_with_buffers));
	printf(".\n");
}

/* Writes each clause of the formula on a line. */
static void formula_write(const char *formula)
{
	for (const char *end; (end = strstr(formula, "; ")); formula = end + 2)
		printf("%.*s\n    ", (int)(end - formula), formula);
	printf("%s\n\n", formula);
}

static void kind_write(const struct schedule_kind *kind)
{
	printf("### %s\n\n%s\n\n    ", kind->name, kind->text);
	formula_write(kind->formula);
	keys_write(kind);
	buffers_write(kind);
	if (strncmp(kind->source, "none", 4) != 0)
		printf("Source: %s.\n", kind->source);
}

int explain_reference(void)
{
	size_t count;
	const struct schedule_kind *kinds = schedule_kinds(&count);

	fputs(INTRODUCTION, stdout);
	overview_write(kinds, count);
	common_write();
	fputs(RULES, stdout);
	fputs(STARTS, stdout);
	fputs(GAPS, stdout);
	fputs(WEIGHTS, stdout);
	scaling_write(kinds, count);
	fputs(KINDS, stdout);
	for (size_t i = 0; i < count; i++) {
		if (i > 0)
			putchar('\n');
		kind_write(&kinds[i]);
	}
	return 0;
}

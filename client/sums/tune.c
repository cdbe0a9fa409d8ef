/*
 * emad_tune: has emad_posthoc write one candidate after the other, as tune_search.h asks for them.
 *
 * Each search has a directory for its journal and its candidate. The directory is named after a hash of everything that
 * a result depends on, as far as that is known. The evaluation's data is not, so a search that resumes first evaluates
 * its best trial again.
 */
#include "client/emad.h"

#include "client/connection/error.h"
#include "client/files/input_file.h"
#include "client/sums/posthoc.h"
#include "client/sums/posthoc_weights.h"
#include "client/sums/sum.h"
#include "client/sums/tune_journal.h"
#include "client/sums/tune_search.h"
#include "proto/schedule/profile.h"
#include "proto/util/name.h"
#include "proto/util/number.h"
#include "proto/wire/layout.h"
#include "proto/wire/limits.h"

#include <dirent.h>
#include <errno.h>
#include <inttypes.h>
#include <limits.h>
#include <math.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

enum { TRIAL_COUNT = 12, DIRECTORY_BYTES = PATH_MAX + 32, FILE_BYTES = DIRECTORY_BYTES + 64 };
enum { ADVICE_BYTES = 2 * PROFILE_BYTES_MAX + NUMBER_BYTES_MAX + 64 };

static const double STD_MIN = 0.01, STD_MAX = 0.28;

struct emad_tune {
	struct emad_sum *snapshots;          /* owned; those at the start, so that a running training does not change the search */
	struct parts parts;                  /* their files */
	struct emad_posthoc_options posthoc; /* its dtype is `dtype` */
	char *dtype;                         /* owned */
	struct tune_search search;
	uint32_t resumed_count;
	bool is_unconfirmed; /* the trials are an interrupted search's, and none has been evaluated again */
	size_t step_count;   /* users count a snapshot for each step, however many files it has */
	char *rules;         /* owned; those of the snapshots' profiles, or NULL */
	char advice[ADVICE_BYTES];
	struct emad_trial asked; /* std 0: none */
	FILE *journal;           /* owned */
	char directory[DIRECTORY_BYTES], journal_path[FILE_BYTES], candidate[FILE_BYTES];
	struct reason edge_warning, snapshot_warning;
};

/* Writes the EMA of a length to `output` (NULL: nowhere), and describes it as a trial without a value. */
static int trial_make(struct emad_tune *tune, double std, const char *output, struct emad_trial *ret_trial)
{
	struct emad_posthoc_options options = tune->posthoc;
	struct reason reason = {""};
	struct emad_sum *sum;
	int code;

	options.std = std;
	code = posthoc_make(&tune->parts, output, &options, &sum, &reason);
	if (code)
		return error_report(code, &reason);
	*ret_trial = (struct emad_trial){.std = std, .decay = tune_search_decay(std, sum->step), .error = sum->error, .value = (double)NAN};
	emad_sum_free(sum);
	return 0;
}

/* ---- opening -------------------------------------------------------------------------------------------------- */

static int search_init(struct tune_search *search, const struct emad_tune_options *options, struct reason *reason)
{
	search->std_min = options->std_min != 0 ? options->std_min : STD_MIN;
	search->std_max = options->std_max != 0 ? options->std_max : STD_MAX;
	search->budget = options->trial_count ? options->trial_count : TRIAL_COUNT;
	search->is_lower_better = options->is_lower_better;
	if (search->budget < TRIAL_COUNT_MIN || search->budget > TRIAL_COUNT_MAX)
		return reason_set(reason, STATUS_EARGUMENT, "a search takes %d to %d trials, not %" PRIu32, TRIAL_COUNT_MIN, TRIAL_COUNT_MAX,
		                  search->budget);
	if (!(search->std_min >= POSTHOC_STD_MIN && search->std_min < search->std_max && search->std_max <= POSTHOC_STD_MAX))
		return reason_set(reason, STATUS_EARGUMENT,
				  "cannot search the EMA lengths %g to %g. Give two fractions of the run between %g "
				  "and 0.2886, the smaller one first",
		                  search->std_min, search->std_max, POSTHOC_STD_MIN);
	return 0;
}

/* Takes what the search needs from the metadata of the newest snapshot. */
static int metadata_read(struct emad_tune *tune, struct reason *reason)
{
	struct safetensors *contents = NULL;
	struct input_file file;
	int code = input_file_begin_reading(tune->parts.items[tune->parts.count - 1].path, &file, &contents, reason);
	const char *rules = code ? NULL : safetensors_metadata_get(contents, "emad.rules");

	if (rules) {
		tune->rules = strndup(rules, PROFILE_BYTES_MAX);
		code = tune->rules ? 0 : -ENOMEM;
	}
	input_file_close(&file);
	safetensors_destroy(contents);
	return code;
}

static uint64_t search_hash(const struct emad_tune *tune, const char *evaluation)
{
	const char *const texts[] = {evaluation ? evaluation : "", tune->dtype ? tune->dtype : ""};
	struct layout_sum *hash = layout_sum_begin();

	for (size_t i = 0; hash && i < sizeof(texts) / sizeof(texts[0]); i++)
		layout_sum_add(hash, texts[i], strlen(texts[i]) + 1);
	for (size_t i = 0; hash && i < tune->snapshots->part_count; i++) {
		struct stat file = {0};

		(void)stat(tune->parts.items[i].path, &file);
		const uint64_t facts[] = {tune->snapshots->parts[i].step, file.st_ino, (uint64_t)file.st_size, (uint64_t)file.st_mtim.tv_sec,
		                          (uint64_t)file.st_mtim.tv_nsec};
		layout_sum_add(hash, facts, sizeof(facts));
	}
	return layout_sum_end(hash);
}

/* Removes the current candidate, or one that a killed search has left. */
static void candidates_remove(const struct emad_tune *tune)
{
	DIR *directory = opendir(tune->directory);

	if (!directory)
		return;
	for (const struct dirent *entry; (entry = readdir(directory));)
		if (name_ends(entry->d_name, ".safetensors") || name_ends(entry->d_name, ".tmp"))
			unlinkat(dirfd(directory), entry->d_name, 0);
	closedir(directory);
}

static int directory_open(struct emad_tune *tune, const struct emad_tune_options *options, struct reason *reason)
{
	const char *given = options->directory ? options->directory : ".";
	char parent[PATH_MAX];

	/* Absolute, because an evaluation may change its working directory. */
	if (!realpath(given, parent))
		return reason_set(reason, -errno, "cannot use the directory %s: %s", input_file_name(given), status_text(-errno));
	snprintf(tune->directory, sizeof(tune->directory), "%s/emad-tune-%016" PRIx64, parent, search_hash(tune, options->evaluation));
	snprintf(tune->journal_path, sizeof(tune->journal_path), "%s/trials", tune->directory);
	if (mkdir(tune->directory, 0777) < 0 && errno != EEXIST)
		return reason_set(reason, -errno, "cannot create %s: %s", input_file_name(tune->directory), status_text(-errno));
	return tune_journal_open(tune->journal_path, options->restart, &tune->journal, reason);
}

static int trials_resume(struct emad_tune *tune)
{
	struct emad_trial trial;
	double std, value;

	while (tune_journal_read(tune->journal, &std, &value)) {
		int code;

		if (std < tune->search.std_min || std > tune->search.std_max)
			continue;
		code = trial_make(tune, std, NULL, &trial);
		if (code)
			return code;
		trial.value = value;
		tune_search_add(&tune->search, &trial);
	}
	tune->resumed_count = tune->search.count;
	tune->is_unconfirmed = tune->resumed_count > 0;
	return 0;
}

/* Reports its errors itself, as emad_posthoc does. */
static int tune_init(struct emad_tune *tune, const char *const *paths, size_t path_count, const struct emad_tune_options *options)
{
	struct reason reason = {""};
	int code = search_init(&tune->search, options, &reason);

	if (code)
		return error_report(code, &reason);
	tune->posthoc = (struct emad_posthoc_options){
		.std = tune->search.std_max, .step = options->step, .model = options->model, .dtype = options->dtype,
		.progress = options->progress, .context = options->context,
	};
	code = posthoc_collect(&tune->parts, paths, path_count, &tune->posthoc, &reason);
	if (code == 0)
		code = posthoc_make(&tune->parts, NULL, &tune->posthoc, &tune->snapshots, &reason);
	if (code == 0)
		code = posthoc_verify(&tune->parts, 0, &reason);
	if (code)
		return error_report(code, &reason);
	tune->posthoc.model = NULL;
	tune->posthoc.dtype = tune->dtype = options->dtype ? strdup(options->dtype) : NULL;
	if (options->dtype && !tune->dtype)
		return error_report(-ENOMEM, &reason);
	for (size_t i = 0; i < tune->snapshots->part_count; i++)
		tune->step_count += i == 0 || tune->snapshots->parts[i].step != tune->snapshots->parts[i - 1].step;
	code = metadata_read(tune, &reason);
	if (code == 0)
		code = directory_open(tune, options, &reason);
	if (code)
		return error_report(code, &reason);
	candidates_remove(tune);
	return trials_resume(tune);
}

int emad_tune_open(const char *const *paths, size_t path_count, const struct emad_tune_options *options, struct emad_tune **ret_tune)
{
	const struct emad_tune_options defaults = {0};
	struct emad_tune *tune = calloc(1, sizeof(*tune));
	struct reason reason = {""};
	int code;

	if (!tune)
		return error_report(-ENOMEM, &reason);
	code = tune_init(tune, paths, path_count, options ? options : &defaults);
	if (code) {
		emad_tune_close(tune, 0);
		return code;
	}
	*ret_tune = tune;
	return 0;
}

void emad_tune_close(struct emad_tune *tune, int is_finished)
{
	struct stat journal;

	if (!tune)
		return;
	if (tune->journal) {
		candidates_remove(tune);
		if (is_finished || (fstat(fileno(tune->journal), &journal) == 0 && journal.st_size == 0))
			unlink(tune->journal_path);
		fclose(tune->journal);
		rmdir(tune->directory);
	}
	emad_sum_free(tune->snapshots);
	parts_finish(&tune->parts);
	free(tune->dtype);
	free(tune->rules);
	free(tune);
}

/* ---- trials --------------------------------------------------------------------------------------------------- */

int emad_tune_ask(struct emad_tune *tune, struct emad_trial *ret_trial, const char **ret_path)
{
	const double std =
		tune->is_unconfirmed ? tune_search_best(&tune->search)->std : tune_search_next(&tune->search);
	char text[NUMBER_BYTES_MAX];
	int code;

	if (std == 0) {
		*ret_path = NULL;
		return 0;
	}
	number_format(std, text);
	snprintf(tune->candidate, sizeof(tune->candidate), "%s/std-%s.safetensors", tune->directory, text);
	code = trial_make(tune, std, tune->candidate, &tune->asked);
	if (code)
		return code;
	*ret_trial = tune->asked;
	*ret_path = tune->candidate;
	return 0;
}

/*
 * Takes the second value of the best stored trial. Returns whether it shows that the evaluation has changed. A failure
 * shows nothing, so that trial counts as failed, and the next best is evaluated again.
 */
static bool is_refuted(struct emad_tune *tune, double value)
{
	struct tune_search *search = &tune->search;
	struct emad_trial *stored = &search->trials[tune_search_best(search) - search->trials];

	if (!isfinite(value)) {
		stored->value = (double)NAN;
		tune->is_unconfirmed = tune_search_best(search) != NULL;
		return false;
	}
	tune->is_unconfirmed = false;
	return !tune_search_confirms(search, stored->value, value);
}

int emad_tune_tell(struct emad_tune *tune, double value)
{
	struct emad_trial trial = tune->asked;
	struct reason reason = {""};
	int code = 0;

	if (trial.std == 0)
		return error_report(reason_set(&reason, STATUS_EARGUMENT,
					       "there is no candidate EMA to evaluate yet: call emad_tune_ask first"),
				    &reason);
	tune->asked.std = 0;
	candidates_remove(tune);
	if (tune->is_unconfirmed) {
		if (!is_refuted(tune, value))
			return 0;
		tune->search.count = tune->resumed_count = 0;
		code = tune_journal_clear(tune->journal, &reason);
	}
	trial.value = isfinite(value) ? value : (double)NAN;
	tune_search_add(&tune->search, &trial);
	/* A failure is not recorded: the user may well interrupt the search in order to fix its cause. */
	if (code == 0 && isfinite(value))
		code = tune_journal_append(tune->journal, trial.std, value, &reason);
	return error_report(code, &reason);
}

/* ---- results -------------------------------------------------------------------------------------------------- */

/* Whether several trials have a value, and it is the same. The metric then says nothing about the length. */
static bool is_flat(const struct tune_search *search, const struct emad_trial *best)
{
	uint32_t count = 0;

	for (const struct emad_trial *trial = search->trials; trial < search->trials + search->count; trial++) {
		if (isfinite(trial->value) && trial->value != best->value)
			return false;
		count += trial->value == best->value;
	}
	return count > 1;
}

static void warnings_write(struct emad_tune *tune, const struct emad_trial *best)
{
	const struct emad_trial *shorter = tune_search_neighbour(&tune->search, best, -1);
	const struct emad_trial *longer = tune_search_neighbour(&tune->search, best, 1);
	const struct emad_trial *worst = best;

	/* If the best trial is reconstructed well, a neighbour that is not may still have lost unfairly. */
	if (best->error <= POSTHOC_ERROR_NOTED && shorter && shorter->error > worst->error)
		worst = shorter;
	if (best->error <= POSTHOC_ERROR_NOTED && longer && longer->error > worst->error)
		worst = longer;
	if (!shorter)
		reason_set(&tune->edge_warning, 0,
			   "the best relative EMA length, %g, is the shortest that was evaluated: a shorter EMA, or "
			   "the "
			   "raw weights, may be better. Widen the search range, and check whether the metric should "
			   "be minimized or maximized",
			   best->std);
	else if (!longer)
		reason_set(&tune->edge_warning, 0,
			   "the best relative EMA length, %g, is the longest that was evaluated: a longer EMA may be "
			   "better. Widen the search range (at most to 0.2886), and check "
			   "whether the metric should be minimized or maximized",
			   best->std);
	if (worst->error > POSTHOC_ERROR_NOTED)
		reason_set(
			&tune->snapshot_warning, 0,
			"the search result may be inaccurate: %zu snapshot%s too few. The EMA of relative length "
			"%g (%s) was approximated with an error of %.1f %%. In the next run, pass a smaller posthoc= "
			"interval, or in C a smaller snapshot=",
			tune->step_count, tune->step_count == 1 ? " is" : "s are", worst->std,
			worst == best ? "the best" : "close to the best", 100 * worst->error);
}

const char *emad_tune_warning(struct emad_tune *tune)
{
	return emad_sum_warning(tune->snapshots);
}

void emad_tune_info(struct emad_tune *tune, struct emad_tune_info *ret_info)
{
	const struct emad_trial *best = tune_search_best(&tune->search);

	tune->edge_warning.text[0] = tune->snapshot_warning.text[0] = '\0';
	if (best && !is_flat(&tune->search, best))
		warnings_write(tune, best);
	*ret_info = (struct emad_tune_info){
		.step = tune->snapshots->step,
		.snapshot_count = tune->snapshots->part_count,
		.directory = tune->directory,
		.trial_count_max = tune->search.budget,
		.trial_count = tune->search.count,
		.resumed_count = tune->resumed_count,
		.trials = tune->search.trials,
		.best = best,
		.edge_warning = tune->edge_warning.text,
		.snapshot_warning = tune->snapshot_warning.text,
	};
}

/*
 * A decay would not do: each class combines it with a warm-up of its own, and treats buffers in its own way. The
 * snapshots' schedule and rules make the very EMA that was reconstructed.
 */
const char *emad_tune_advice(struct emad_tune *tune)
{
	const struct emad_trial *best = tune_search_best(&tune->search);
	/* The classes that take posthoc= also take schedule=, which Client.trainer does not. */
	const bool is_of_class = profile_is_posthoc(tune->snapshots->parts[0].profile);
	char std[NUMBER_BYTES_MAX], *at = tune->advice;

	if (!best || is_flat(&tune->search, best))
		return "";
	number_format(best->std, std);
	at += sprintf(at, "%s\"power:std=%s%s", is_of_class ? "schedule=" : "profiles={\"ema\": ", std,
		      tune->rules ? ";" : "");
	for (const char *rule = tune->rules; rule && *rule; rule++) {
		if (*rule == '"' || *rule == '\\')
			*at++ = '\\';
		*at++ = *rule;
	}
	strcpy(at, is_of_class ? "\"" : "\"}");
	return tune->advice;
}

int emad_tune_write(struct emad_tune *tune, const char *output)
{
	const struct emad_trial *best = tune_search_best(&tune->search);
	struct reason reason = {""};
	struct emad_trial written;

	if (!best)
		return error_report(reason_set(&reason, STATUS_ENOVERSION,
					       "no evaluation has succeeded, so there is no best EMA length: check "
					       "that your evaluation runs and gives a finite number"), &reason);
	return trial_make(tune, best->std, output, &written);
}

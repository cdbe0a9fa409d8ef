/*
 * Sends scores, and says which are the best so far. See score_report.h.
 */
#include "client/emactl/watch/score_report.h"

#include "client/emactl/requests/fields.h"
#include "client/emactl/terminal/format_number.h"

#include <inttypes.h>
#include <unistd.h>

enum { SCORE_TRIES = 60 };

int score_send(const struct version_wait *versions, const struct emad_score *score, struct emad_scored *ret_scored, char *ret_name)
{
	int code = EMAD_ETIMEOUT;

	for (int i = 0; i < SCORE_TRIES && (code == EMAD_ETIMEOUT || code == EMAD_EAWAY || code == EMAD_ESHUTDOWN); i++) {
		if (code != EMAD_ETIMEOUT)
			sleep(1);
		code = emad_score_keep(versions->client, versions->model, score, versions->emactl->timeout_ms, ret_scored, ret_name,
		                       ret_name ? MODEL_NAME_BYTES_MAX + 1 : 0);
	}
	return code;
}

int score_report(const struct version_wait *versions, const struct evaluation *evaluation, const struct emad_score *version,
                 const char *profile_name)
{
	struct emad_score repeated = {0}; /* the last best score, else the last that is kept */
	struct emad_scored written = {0};
	bool has_best = false;
	int status = 0;

	for (const struct metric *metric = evaluation->metrics; metric < evaluation->metrics + evaluation->metric_count; metric++) {
		struct emad_score score = *version;
		struct emad_scored scored;
		int code;

		if (!metric->is_found)
			continue;
		score.name = metric->name;
		score.value = metric->value;
		score.is_followed = true;
		score.order = metric->order;
		code = score_send(versions, &score, &scored, NULL);
		if (code == EMAD_ENAME) {
			status = output_library_error(versions->emactl, code);
		} else if (code) {
			evaluation_warn(evaluation,
					"the score of step %" PRIu64 " could not be recorded: %s",
					score.step, emad_error());
		} else if (scored.warning[0]) {
			evaluation_warn(evaluation, "%s", scored.warning);
		} else if (scored.is_best) {
			repeated = score;
			has_best = true;
			output_note(versions->emactl, "%s of step %" PRIu64 " is the best so far: %s %s", profile_name, score.step, score.name,
			            format_real(score.value, 6).text);
		} else if (!has_best) {
			repeated = score;
		}
	}
	/* Only this request waits until the scores are on disk, so that several cost one checkpoint. */
	repeated.is_followed = false;
	if (repeated.name && score_send(versions, &repeated, &written, NULL))
		evaluation_warn(evaluation, "the scores of step %" PRIu64 " may not be on disk: %s", repeated.step, emad_error());
	else if (written.warning[0])
		evaluation_warn(evaluation, "%s", written.warning);
	return status;
}

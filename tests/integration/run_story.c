/*
 * See run_story.h. The average is the last pushed value, so a value tells the run and the step that it comes from.
 */
#include "tests/integration/run_story.h"

#include "tests/integration/calls.h"

#include <jansson.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>

enum { KEPT = 102, ABANDONED = 103, SECOND = 201, LOADED = 301, RUN_ID_BYTES = 17 };

static int trainer_open(struct emad_client *client, enum emad_resume resume, int timeout_ms,
			struct emad_trainer **ret_trainer)
{
	static const uint64_t one = 1;
	static const char *const profiles[] = {"ema=constant:decay=0"};
	const struct emad_tensor tensor = {.name = "w", .dtype = EMAD_F32, .dimension_count = 1, .shape = &one};
	const struct emad_trainer_options options = {.timeout_ms = timeout_ms, .resume = resume, .profiles = profiles, .profile_count = 1};

	return emad_trainer_open(client, "net", &tensor, 1, &options, ret_trainer);
}

static int train(struct emad_client *client, enum emad_resume resume, uint64_t step, float value, int timeout_ms)
{
	struct emad_trainer *trainer;
	int code = trainer_open(client, resume, timeout_ms, &trainer);

	if (code)
		return code;
	code = emad_push(trainer, step, (const void *[]){&value}, EMAD_PUSH_WAIT, timeout_ms, NULL);
	emad_trainer_close(trainer);
	return code ? code : emad_checkpoint(client, "net", timeout_ms, NULL);
}

static int load(struct emad_client *client, float value, int timeout_ms)
{
	const struct emad_seed_options seed = {.profile = "ema", .step = 2, .updates = 2};
	struct emad_trainer *trainer;
	int code = trainer_open(client, EMAD_RESUME_NEVER, timeout_ms, &trainer);

	if (code)
		return code;
	code = emad_seed(trainer, &seed, (const void *[]){&value}, timeout_ms, NULL);
	if (!code)
		code = emad_checkpoint(client, "net", timeout_ms, NULL);
	emad_trainer_close(trainer);
	return code;
}

static int value_of(struct emad_client *client, const char *model)
{
	struct emad_view_tensor tensor;
	struct emad_view *view;
	float value;

	OK(emad_view_open(client, model, NULL, 0, WAIT_MAX_MS, &view));
	OK(emad_view_find(view, "w", &tensor));
	memcpy(&value, tensor.data, sizeof(value));
	emad_view_close(view);
	return (int)value;
}

/* Whether the current run or an archived one has that value. ret_id: the archived run's id, else "". */
static bool run_find(struct emad_client *client, int value, char ret_id[RUN_ID_BYTES])
{
	char *text, name[64];
	json_t *history, *run;
	size_t i;

	OK(emad_history_json(client, "net", WAIT_MAX_MS, &text));
	history = json_loads(text, 0, NULL);
	emad_free(text);
	ret_id[0] = '\0';
	json_array_foreach(json_object_get(history, "archived"), i, run) {
		const char *id = json_string_value(json_object_get(run, "id"));

		snprintf(name, sizeof(name), "net@run-%s", id);
		if (value_of(client, name) == value)
			snprintf(ret_id, RUN_ID_BYTES, "%s", id);
	}
	json_decref(history);
	return ret_id[0] || value_of(client, "net") == value;
}

/* Every act can be repeated. run: the archived run that it is about. */
static int roll_back(struct emad_client *client, const char *run, int timeout_ms)
{
	(void)run;
	return emad_rollback(client, "net", 2, 0, timeout_ms, NULL);
}

static int replace(struct emad_client *client, const char *run, int timeout_ms)
{
	(void)run;
	return train(client, EMAD_RESUME_NEVER, 1, SECOND, timeout_ms);
}

static int restore(struct emad_client *client, const char *run, int timeout_ms)
{
	return emad_rollback_run(client, "net", run, timeout_ms, NULL);
}

static int delete(struct emad_client *client, const char *run, int timeout_ms)
{
	const int code = emad_remove_run(client, "net", run, timeout_ms);

	return code == EMAD_ENOVERSION ? 0 : code;
}

/* A job loads the state of another training, and ends without an update. */
static int evaluate(struct emad_client *client, const char *run, int timeout_ms)
{
	int code = emad_undo(client, "net", EMAD_UNDO_BEGIN, 0, timeout_ms, NULL, NULL);

	(void)run;
	if (!code)
		code = load(client, LOADED, timeout_ms);
	return code ? code : emad_undo(client, "net", EMAD_UNDO_RELEASE, 0, timeout_ms, NULL, NULL);
}

static const struct act {
	const char *failpoint;
	int (*play)(struct emad_client *client, const char *run, int timeout_ms);
	int about;       /* the value of the archived run that it names; 0: none */
	int current;     /* the value of the current run afterwards */
	int survive[4];  /* the values that outlive a death during the act; 0 ends them */
} ACTS[] = {
	{"abandoned-moved", roll_back, 0, KEPT, {ABANDONED}},
	{"run-exchanged", replace, 0, SECOND, {KEPT, ABANDONED}},
	{"run-restored", restore, KEPT, KEPT, {KEPT, ABANDONED, SECOND}},
	{"undo-task", evaluate, 0, KEPT, {KEPT, ABANDONED, SECOND}},
	{"directory-deleted", delete, ABANDONED, KEPT, {KEPT, SECOND}},
};
enum { ACT_COUNT = sizeof(ACTS) / sizeof(ACTS[0]) };

bool run_story_passes(const char *failpoint)
{
	for (size_t i = 0; i < ACT_COUNT; i++)
		if (strcmp(ACTS[i].failpoint, failpoint) == 0)
			return true;
	return false;
}

static void survivors_check(struct emad_client *client, const struct act *act)
{
	char id[RUN_ID_BYTES];

	for (const int *value = act->survive; *value; value++)
		ck_assert_msg(run_find(client, *value, id), "%s: the run with the value %d is lost", act->failpoint, *value);
}

/* The client waits for a dead daemon until its timeout, so that begins short. */
static void die_in(struct stand *stand, struct emad_client *client, const struct act *act, const char *run)
{
	char wanted[96];
	int status;

	snprintf(wanted, sizeof(wanted), "%s:1", act->failpoint);
	ck_assert_int_eq(harness_stop(&stand->harness), 0);
	setenv("EMAD_FAILPOINT", wanted, 1);
	harness_start(&stand->harness);
	unsetenv("EMAD_FAILPOINT");
	for (int timeout_ms = 500; waitpid(stand->harness.pid, &status, WNOHANG) == 0; timeout_ms *= 2) {
		ck_assert_msg(timeout_ms < 2 * WAIT_MAX_MS, "the daemon never came to %s", act->failpoint);
		(void)act->play(client, run, timeout_ms);
	}
	stand->harness.pid = 0;
	ck_assert_msg(WIFSIGNALED(status) && WTERMSIG(status) == SIGKILL, "the daemon ended with status %#x", (unsigned)status);
	stand_forget(stand);
	harness_start(&stand->harness);
	survivors_check(client, act);
}

void run_story_play(struct stand *stand, const char *failpoint)
{
	struct emad_client *client;
	char run[RUN_ID_BYTES] = "";

	OK(emad_client_open(stand->harness.url, WAIT_MAX_MS, &client));
	OK(train(client, EMAD_RESUME_AUTO, 2, KEPT, WAIT_MAX_MS));
	OK(train(client, EMAD_RESUME_AUTO, 3, ABANDONED, WAIT_MAX_MS));
	for (const struct act *act = ACTS; act < ACTS + ACT_COUNT; act++) {
		if (act->about)
			ck_assert(run_find(client, act->about, run) && run[0]);
		if (strcmp(act->failpoint, failpoint) == 0)
			die_in(stand, client, act, run);
		OK(act->play(client, run, WAIT_MAX_MS));
		ck_assert_int_eq(value_of(client, "net"), act->current);
		survivors_check(client, act);
	}
	ck_assert(!run_find(client, ABANDONED, run));
	ck_assert(!run_find(client, LOADED, run));
	emad_client_close(client);
	stand->good = true;
}

/*
 * Whether a model needs a checkpoint, of what, and when. checkpoint_decide alone says so, and checkpoint.c carries it
 * out. Pure.
 *
 * Scores are stored in the newest checkpoint's manifest, also those of later steps. A best score needs a checkpoint that
 * is at least as new, so that a resume from before it archives its version instead of taking it for lost. That checkpoint
 * shares the files of the version.
 *
 * Where the newest checkpoint cannot take a worse score, an interim one is written. It postpones no other and displaces
 * none, and the next one replaces it. Otherwise evaluations of a run that has diverged would soon push out the
 * checkpoints to roll back to. On a tight disk it does replace the one before, unless somebody has asked for that.
 */
#pragma once

#include "daemon/core/config/settings.h"
#include "daemon/core/model/on_disk.h"

enum training_phase {
	TRAINING_ACTIVE,
	TRAINING_UNATTENDED, /* the trainers have not come back after a restart: they may have ended meanwhile */
	TRAINING_ENDING,     /* all trainers have closed or died, and their last snapshots are being averaged */
	TRAINING_FINISHED,
};

/* How the model has changed since its newest version. The next update drops a version of another layout. */
enum layout_change { LAYOUT_SAME, LAYOUT_OTHER_PROFILES, LAYOUT_OTHER_TENSORS };

/* All that the decision needs to know besides the model's struct checkpoint. */
struct checkpoint_input {
	uint64_t now_ms;
	uint64_t interval_ms, update_count; /* checkpoint-interval and checkpoint-updates; 0: off */
	uint64_t version;                   /* the newest; 0: there is none */
	uint64_t revision;                  /* of the metadata */
	enum training_phase phase;
	enum layout_change change;
	bool has_same_files; /* the newest checkpoint is known to have a file for each profile of that version */

	/* These two are set only while somebody waits for scores. */
	bool takes_scores;       /* the newest checkpoint is of this run and its profiles, and no best score is later */
	uint64_t scored_version; /* of the last best score, if it is in memory and has files to share; else 0 */

	bool is_sharded;         /* other daemons average the other shards of the model */
	uint64_t former_version; /* then: of the step before the newest, if it is in memory; 0: it is not */
	bool is_former_old;      /* that version has another layout, and the next update needs its slot */

	bool is_forking;   /* the run has abandoned steps, and has no checkpoint under its new id */
	bool is_at_fork;   /* the newest version is the one from which the run has resumed */
	bool is_replacing; /* the run has had an update, and the run that it archives is still in its place on disk */
	bool is_withheld;  /* the version must not be written: it is read-only, or some profiles are not seeded yet */
	bool is_blocked;   /* no write can begin now; the model is settled again when one can */
	bool is_stopping;  /* the daemon is shutting down */
};

enum checkpoint_content {
	CHECKPOINT_NOTHING,  /* the disk has all that may be written */
	CHECKPOINT_MANIFEST, /* only the metadata has changed: the manifest is replaced, and the averages stay */
	CHECKPOINT_SCORES,   /* the newest checkpoint stays behind, and gets the scores */
	CHECKPOINT_SCORED,   /* scored_version, which need not be the newest */
	CHECKPOINT_NEWEST,
	CHECKPOINT_FORMER, /* the version before the newest, which then follows */
};

struct checkpoint_decision {
	enum checkpoint_content content;
	uint64_t due_ms;    /* UINT64_MAX: not before something else happens */
	bool is_interim;    /* if it begins now */
	bool has_reserve;   /* spares go if it would use the reserve (room.h) */
	bool is_required;   /* then it only has to fit */
	bool awaits_update; /* the disk is behind, and asking does not help before the new tensors have a version */
};

struct checkpoint_decision checkpoint_decide(const struct checkpoint *checkpoint, const struct checkpoint_input *input);

/* The strongest purpose among the requests that have no answer yet. */
enum checkpoint_purpose checkpoint_demand(const struct checkpoint *checkpoint);

/* Whether the newest version has to be written with all its files. */
bool checkpoint_lacks_newest(const struct checkpoint *checkpoint, const struct checkpoint_input *input);

/*
 * How long to wait after so many failures in a row: 1 s, 2 s, 4 s ... 5 min. A write that is refused for lack of room
 * costs the disk nothing, so then it is at most 8 s.
 */
uint64_t checkpoint_retry_delay_ms(uint32_t failure_count, bool is_refused);

/* What checkpoint-keep= is for a model. */
uint64_t checkpoint_keep_setting(const struct settings *settings, const char *model);

/* The same for checkpoint-keep-steps=. */
uint64_t checkpoint_keep_steps_setting(const struct settings *settings, const char *model);

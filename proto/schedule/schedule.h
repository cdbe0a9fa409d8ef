/*
 * Schedules: how much of the old shadow survives an update.
 *
 * A schedule is a pure function from (call number, trainer's step) to one action. It is written `name` or
 * `name:key=value,key=value`, for example `yolo:decay=0.9999,tau=2000`. One table (schedule_table.c) holds every
 * schedule with its keys, aliases, defaults, ranges, formula and source; daemon, library and `emactl explain` share it.
 *
 * Beside its own keys every schedule takes those of COMMON_KEYS in schedule_text.c.
 */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "proto/wire/status.h"

enum schedule_action {
	ACTION_COPY, /* the shadow becomes the pushed value; decay 0 */
	ACTION_LERP, /* shadow = decay * shadow + (1 - decay) * value, in the schedule's form */
	ACTION_NOOP, /* the shadow stays; decay 1 */
	ACTION_ZERO, /* the shadow becomes zero: the start of an average that is not debiased */
};

/* The order of the floating-point operations of a LERP; s the shadow, x the pushed value, d the decay. */
enum schedule_form {
	FORM_LERP,    /* s + (1-d)*(x-s) */
	FORM_MUL_ADD, /* s*d, rounded, then + (1-d)*x */
	FORM_SUB,     /* s - (1-d)*(s-x) */
	FORM_FUSED,   /* as FORM_LERP, in one rounding; below d = 0.5 from the other end: x - d*(x-s) */
	FORM_DIVIDE,  /* s + (x-s)/n with n = 1/(1-d): the mean of n values */
	FORM_MUL_FUSED, /* s*d, rounded, then + (1-d)*x in one rounding */
	FORM_SUB_FUSED, /* s-x, rounded, then s - (1-d)*(s-x) in one rounding */
	FORM_LAST = FORM_SUB_FUSED,
};

/* What becomes of an entry of the state. */
enum schedule_entry {
	ENTRY_AVERAGE,
	ENTRY_COPY,   /* the latest value */
	ENTRY_FREEZE, /* the value at the start */
	ENTRY_DROP,   /* not held at all */
	ENTRY_FIRST,  /* the value of the first call, then kept */
};

/* The type in which averaged entries are kept. */
enum schedule_precision {
	PRECISION_AUTO, /* f64 for float64 tensors, f32 for all other floats */
	PRECISION_F32,
	PRECISION_F64,
	PRECISION_MODEL, /* the types of PRECISION_AUTO, each operation rounded to that of a half-precision tensor */
};

/*
 * Some averages are made of two others, which are kept beside them by the same schedule:
 *
 *     corrected = average + bias * (weights - start)
 */
enum schedule_part {
	PART_ALONE, /* any other average */
	PART_CORRECTED,
	PART_AVERAGE,
	PART_START,
};

enum { SCHEDULE_KEY_COUNT_MAX = 9 };

/* What becomes of a key's value when the batch grows K-fold and the average's horizon in samples is to stay. */
enum schedule_scale {
	SCALE_NONE,   /* nothing: a ratio, a power, a flag */
	SCALE_DECAY,  /* value^K: the weight of the old shadow */
	SCALE_WEIGHT, /* 1-(1-value)^K: the weight of the new value */
	SCALE_LENGTH, /* value/K: a number of calls */
	SCALE_RAMP,   /* value*K^(1/power-1): the length of a warm-up 1-(1+s/value)^-power */
};

/* One key of a schedule's table row. */
struct schedule_key {
	const char *name;
	const char *aliases; /* the libraries' own parameter names, space-separated; may be NULL */
	double fallback;     /* the default; outside the range it stands for "not given" (infinity, or -1) */
	double minimum, maximum;
	bool is_integer;
	bool is_alternative; /* instead of the row's first key: naming both is an error */
	const char *text; /* what it means, a phrase */
	enum schedule_scale scale;
	const char *words; /* the values' names, space-separated, the first for 0; NULL: the value is a number */
};

struct schedule_call;
struct schedule_result;

/* One row of the table. */
struct schedule_kind {
	const char *name;
	const char *source;  /* the reference implementation */
	const char *text;    /* what it is, a sentence or two */
	const char *formula; /* the action at call n, in words and symbols */
	enum schedule_form form;
	enum schedule_entry float_buffer; /* default policy for floating-point buffers */
	enum schedule_entry integer;      /* default policy for integer and bool entries */
	bool uses_step;       /* depends on the trainer's step, not on the call number alone */
	bool spans_steps;     /* its formula covers any distance between two steps: a gap is one call, not many */
	bool spans_weight;    /* while each call acts, its formula covers a snapshot of any weight */
	bool rounds_decay;    /* its library has the decay in a float32 tensor: see schedule_decay_rounded */
	bool counts_fired;    /* its formula asks how often it has fired, not how many calls there were */
	bool is_scalable;     /* its horizon can be kept by scaling its keys (schedule_scale_batch) */
	const char *unscaled; /* why it cannot be scaled, or with which flag it can; NULL: it always can */
	int8_t scale_key;     /* index of the flag that decides whether it can be scaled; -1: none */
	double scale_value;   /* what that flag must be */
	bool starts_at_zero;
	int8_t debias_key;  /* index of the key that says whether a zero start is divided out; -1: none */
	int8_t buffers_key; /* index of the flag that averages floating-point buffers; -1: none */
	enum schedule_entry integer_with_buffers; /* policy for integers when the flag of buffers_key is set */
	/*
	 * The action at a call. The decays of the calls that act move in one direction, or not at all: between two equal decays
	 * all are equal.
	 */
	struct schedule_result (*at)(const double *values, const struct schedule_call *call);
	uint8_t every_key;   /* 1 + the index of the key that says `one of how many calls acts`; 0: no call is left out by its number */
	uint8_t every_first; /* the number of the first call that acts; 0: that many */
	uint8_t done_key;    /* 1 + the index of the key that says how many updates were done before the start; 0: none */
	uint8_t zero_key;    /* 1 + the index of the flag with which a decay of 0 stays a LERP; 0: it is always a COPY */
	uint8_t part_key;    /* 1 + the index of the key whose value is a schedule_part - 1; 0: its averages stand alone */
	double (*bias_at)(const double *values, uint64_t step); /* with a part_key */
	uint32_t key_count;
	struct schedule_key keys[SCHEDULE_KEY_COUNT_MAX];
};

/* A parsed schedule. Plain value: copy it freely. */
struct schedule {
	const struct schedule_kind *kind; /* static storage */
	enum schedule_form form;          /* the kind's, unless `form=` forced one */
	enum schedule_precision precision;
	uint64_t begin;
	uint64_t cadence;  /* at least 1 */
	uint64_t snapshot; /* 0: none are kept on disk */
	uint64_t keep;     /* 0: all */
	double values[SCHEDULE_KEY_COUNT_MAX]; /* by the index of kind->keys */
};

/* When an update happens. */
struct schedule_call {
	uint64_t n;             /* 1-based call number since the shadow's start */
	uint64_t step;          /* the trainer's step of this call */
	uint64_t step_previous; /* the trainer's step of the call before (the start's at n = 1) */
	double weight; /* of the snapshot, if the schedule spans weights; 0: none, and the snapshot is one call */
	double total;  /* of all weights up to this one */
	bool has_fired; /* the average has fired before this gap, as far as is known */
};

/* What to do at a call. decay is the weight of the OLD shadow: 0 for COPY, 1 for NOOP. */
struct schedule_result {
	enum schedule_action action;
	double decay;
};

/* The table's rows, for listings and documentation. *ret_count receives their number. */
const struct schedule_kind *schedule_kinds(size_t *ret_count);

/*
 * Parses a specification. STATUS_ESCHEDULE with a sentence otherwise: an unknown name or key names the nearest known
 * one and lists all; a value out of range names the range; one that would be longer than SCHEDULE_BYTES_MAX in its
 * canonical form is refused; *ret_schedule untouched.
 */
int schedule_parse(const char *specification, struct schedule *ret_schedule, struct reason *reason);

/*
 * Writes the canonical specification: the name, then every key whose value is not the default, in table order, with
 * the fewest digits that parse back to the same double (whole numbers in full), then in the same way the keys that all
 * schedules take. STATUS_ELIMIT when it does not fit; SCHEDULE_BYTES_MAX + 1 bytes always do.
 */
int schedule_format(const struct schedule *schedule, char *text, size_t text_capacity);

/*
 * The action at a call. Total: any parsed schedule, any n >= 1, any steps; decay is always in [0, 1].
 * A LERP whose decay comes out as exactly 0 is answered as COPY: the same value without the rounding of the form.
 * The exception is a schedule whose zero_key is set.
 */
struct schedule_result schedule_at(const struct schedule *schedule, const struct schedule_call *call);

/* The decay as the schedule's library has it beside weights of single precision. */
double schedule_decay_rounded(const struct schedule *schedule, double decay);

/*
 * Which calls act once an average has settled: those whose number, counted from 1 with one step a call, leaves *ret_rest when
 * divided by *ret_every. STATUS_ELIMIT: none of GAP_CALL_COUNT_MAX calls acts.
 */
int schedule_rhythm(const struct schedule *schedule, uint64_t *ret_every, uint64_t *ret_rest);

/* Where an average stands. All zero at its start. */
struct schedule_state {
	uint64_t calls;     /* since the start, also those that did not count; see schedule_calls_total */
	uint64_t updates;   /* the calls that counted: n of the latest */
	double decay_rest;  /* 1 - the product of all decays so far */
	uint32_t fired;     /* the calls that changed the average, whatever its schedule was then; 0: none, or not known */
};

/* From one applied snapshot to the next. */
struct schedule_gap {
	/* Calls that the snapshot stands for: 1, or more when some were skipped. More than GAP_CALL_COUNT_MAX are treated like a weight. */
	uint64_t call_count;
	uint64_t step;          /* the trainer's step of the snapshot */
	uint64_t step_previous; /* the trainer's step of the snapshot applied before */
	double weight;          /* calls that the snapshot counts like, whatever its step says; 0: call_count */
	uint64_t stride;        /* steps from one call to the next; used only with a weight */
};

enum { GAP_CALL_COUNT_MAX = 1 << 20 };

/*
 * The number of calls in a state. With weights it may be no whole number: then `calls` has the bits of a float64, and its highest
 * bit, which no count has, is set. For a schedule that spans steps it is a number of steps.
 */
double schedule_calls_total(uint64_t calls);

/* What happens at the start, which is no call: COPY, or ZERO. */
struct schedule_result schedule_start(const struct schedule *schedule);

/* The calls of a gap, evenly spread between its steps. */
struct schedule_spread {
	uint64_t count;
	uint64_t step_previous;
	uint64_t quotient, remainder; /* of the steps divided by count */
};

/* What some calls do to an average together. */
struct schedule_effect {
	long double product; /* of their decays */
	long double rest;    /* decay_rest after them */
	bool acts;           /* some call does something */
};

/* The calls of a gap that act, by index from 0 on. Plain value, read by any thread. */
struct schedule_calls {
	struct schedule schedule;
	struct schedule_state before;
	struct schedule_spread spread;
	uint64_t copy_count; /* calls up to `begin`, before all others */
	uint64_t fired;      /* how often the average had fired before the gap, without a call that goes on in it */
	uint64_t first;      /* place of call 0 in the gap */
	uint64_t number;     /* n of call 0 */
	uint64_t stride;     /* how much n rises from one call to the next */
	uint64_t count;
	uint64_t single_count; /* calls whose decays must be worked out; all later ones have the decay `settled` */
	double settled;
	uint64_t ahead;         /* added to `number` if the schedule's formula counts firings */
	double first_share, last_share; /* how much of the outer calls counts */
	bool is_split;                  /* the first call began in the gap before */
	bool is_weighted;               /* the snapshot has a weight, or an earlier one had: the members below are set */
	double weight, total;           /* as in struct schedule_call */
	uint64_t calls_after, updates_after;
};

enum {
	SCHEDULE_PART_CALLS = 1 << 14, /* about a millisecond */
	SCHEDULE_PART_COUNT_MAX = GAP_CALL_COUNT_MAX / SCHEDULE_PART_CALLS,
};

/*
 * schedule_advance in parts, which any threads may make in any order. Beginning and ending take the time of some fifty
 * calls whatever the gap is, a part that of SCHEDULE_PART_CALLS at most. The result is the same to the last bit.
 */
struct schedule_calls schedule_calls_begin(const struct schedule *schedule, const struct schedule_state *before,
                                           const struct schedule_gap *gap);
uint32_t schedule_calls_part_count(const struct schedule_calls *calls);
struct schedule_effect schedule_calls_part(const struct schedule_calls *calls, uint32_t part);
struct schedule_result schedule_calls_end(const struct schedule_calls *calls, const struct schedule_effect *parts,
                                          struct schedule_state *ret_after);

/* Whether one snapshot may have any weight, or stand for any number of steps; else for GAP_CALL_COUNT_MAX calls at most. */
bool schedule_spans_weight(const struct schedule *schedule);

/*
 * Advances the state by the calls of a gap and answers their common effect on a shadow whose snapshot held the same
 * values all along: NOOP when no call did anything, COPY when one copied and none after it left something of the old
 * shadow, else a LERP by the exact product of the decays. Call i of k is at step step_previous + (step - step_previous)
 * * i / k; a schedule that spans steps makes one call of the gap. Where a zero start is divided out the answer is the
 * decay of the divided average: D * r / r', D the product of the gap, r and r' the decay_rest before and after.
 *
 * Calls at steps up to `begin` copy, and what was counted before them counts no more. With a cadence a call that
 * counts sees the step of the counting call before it as step_previous, calls before the gap being as dense as those
 * in it.
 *
 * A snapshot of weight w stands for the next w calls. One that has a part f of a call takes its decay to the power of f, so
 * that weights which add up to a whole number do what so many calls do while the weights of the model stand still.
 */
struct schedule_result schedule_advance(const struct schedule *schedule, struct schedule_state *state,
                                        const struct schedule_gap *gap);

/*
 * Over about how many steps an average reaches back now: 1 / (1 - decay) times the steps between two calls that act,
 * and at most the whole run. stride: steps from one call to the next. NaN: it stands still, or acts less than once in
 * some thousand calls.
 */
double schedule_length(const struct schedule *schedule, const struct schedule_state *state, uint64_t step,
		       uint64_t stride);

/* The state of an average that was made elsewhere by that many updates. */
struct schedule_state schedule_resumed(const struct schedule *schedule, uint64_t updates, uint64_t step);

/*
 * As schedule_resumed, if it is known how far the calls had come: `calls` is what schedule_calls_made said of the state. That is
 * needed if snapshots had weights, or calls did not count. updates: how many there were, which a sum of weights does not tell.
 */
struct schedule_state schedule_resumed_at(const struct schedule *schedule, uint64_t updates, double calls, uint64_t step);

/*
 * How far the calls of a state have come, with those before the start: their count, or the sum of the weights. 0: the trainer's
 * step says it.
 */
double schedule_calls_made(const struct schedule *schedule, uint64_t calls);

/*
 * Scales a schedule for a batch that is factor times as large, so that the average reaches as far back in samples as before.
 * STATUS_ESCHEDULE with a sentence: no setting of the keys does that (the decay is a function of the call number that has no
 * length among its keys), or a value would leave its range.
 */
int schedule_scale_batch(const struct schedule *schedule, double factor, struct schedule *ret_scaled,
                         struct reason *reason);

enum schedule_part schedule_part(const struct schedule *schedule);

/* The schedule of another one of the averages that belong together. It must have a part_key. */
struct schedule schedule_with_part(const struct schedule *schedule, enum schedule_part part);

/* The bias in the formula of enum schedule_part, after the calls up to a step. */
double schedule_bias(const struct schedule *schedule, uint64_t step);

/* What becomes of an entry that no rule names: what the schedule's library does with it. */
enum schedule_entry schedule_entry_default(const struct schedule *schedule, bool is_float, bool is_buffer);

/*
 * Gives a schedule another value for its key `decay` (or the key that has this alias). STATUS_ESCHEDULE with a sentence: it has
 * no such key, its start is divided out, or the value is out of range.
 */
int schedule_with_decay(const struct schedule *schedule, double decay, struct schedule *ret_schedule,
                        struct reason *reason);

/* "copy", "lerp", "noop", "zero". */
const char *schedule_action_name(enum schedule_action action);

/* "lerp", "mul-add" and so on. */
const char *schedule_form_name(enum schedule_form form);

/* "average", "copy", "freeze", "drop", "first". */
const char *schedule_entry_name(enum schedule_entry entry);

/*
 * The exponent of the power-function average whose relative width is std, in (0, 12^-1/2]: the largest real root g of
 * g^3 + 7g^2 + (16 - t)g + (12 - t), t = std^-2.
 * source: Karras et al., "Analyzing and Improving the Training Dynamics of Diffusion Models", appendix C
 */
double schedule_power_exponent(double std);

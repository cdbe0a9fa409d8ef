"""Decides whether a run is resumed, rolled back or replaced. This is the only place that does, and it is pure.

The EMA state in the user's checkpoint is the truth. It is restored into the run that it came from, which so keeps its scores. Without a
state the model's weights decide: a checksum proves that they are a run's, and weights that only resemble it allow a guess, of which the
user is warned. All else behaves as under a new name. Constructors never replace a run, because most scripts load their checkpoint afterwards.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Literal

from ..._models.optimizers import Progress
from ..._push.pace import EVERY_MAX

Resume = Literal["auto", "must", "adapt", "never", "anew"]
Rewind = Literal["refuse", "continue", "back", "aside", "restore"]

Occasion = Literal["construction", "peek", "use"]
"""A peek is a read that may come before a load, as `ema.ema.load_state_dict()` and the template of a distributed checkpoint do."""

Mismatch = Literal["none", "profiles", "layout", "tensors"]
"""How the current run differs from the script. layout: it has the same tensors, in other dtypes or sharded in another way."""

CHECKSUM_STEPS = 4000
"""The daemon has the checksums of at least so many snapshots."""


class Match(Enum):
    """Which of a run's snapshots the model's weights are."""

    UNTRACKED = auto()  # the run has no checksums: it was imported, or an old release began it
    NEWEST = auto()
    EARLIER = auto()
    INITIAL = auto()
    NONE = auto()


@dataclass(frozen=True)
class Run:
    """A run that the daemon has under the name, current or archived."""

    step: int
    match: Match = Match.NONE
    match_step: int = 0
    versions: frozenset[int] = frozenset()
    """The steps to which it can be rolled back."""
    is_created: bool = False
    """This constructor has created it."""
    lineage: Literal["same", "related", "other"] = "other"
    """By the ids in a loaded state. related: the state is of steps that the run has abandoned, or the reverse."""
    values: Literal["same", "rounded", "other"] = "other"
    """Whether a loaded state has the run's newest values: in the state's own precision, or after a conversion to 16 bits."""
    has_gaps: bool = False
    """Not every step has had a version, so the daemon may not know weights that are the run's."""
    shared: int | None = None
    """The last step that it has in common with a loaded state. None: the state names none of its branches."""
    resembles: bool = False
    """Its EMA is of the same network as a loaded state, or else as the weights."""
    id: str | None = field(default=None, compare=False)
    """Of an archived run at this rank's daemon, like the read-only name under which it is read."""
    model: str | None = field(default=None, compare=False)


@dataclass(frozen=True)
class Loaded:
    """An EMA state that the script has loaded."""

    updates: int | None
    """None: the state has no count, like timm's."""
    step: int | None
    """The update that its values belong to. With every=4 it may be before `updates`."""
    has_header: bool = False
    """It has all profiles in their own precision."""
    has_ids: bool = False
    is_narrow: bool = False
    """Its values on this rank have 16 bits, and the EMA has more. Only the message depends on it."""
    has_other_name: bool = False
    """It says that it was saved under another name."""


@dataclass(frozen=True)
class Facts:
    """All that the decision depends on. It is the same on all ranks."""

    occasion: Occasion
    current: Run
    archived: tuple[Run, ...] = ()
    mismatch: Mismatch = "none"
    loaded: Loaded | None = None
    resume: Resume | None = None
    rewind: Rewind = "refuse"
    updates: int = 0
    """The option of that name."""
    assigned: int | None = None
    """A count that the script has assigned since, without values."""
    every: int = 1
    is_every_auto: bool = False
    """The job that is resumed may then have chosen any value up to EVERY_MAX."""
    optimizer: Progress = "absent"
    optimizer_steps: int | None = None
    is_training: bool = True
    """False: the script has no optimizer and has made no update, so it may only want to read the EMA."""
    is_edited: bool = False
    """The script has read the current run's EMA and changed some of its tensors, as update_bn() does."""
    is_callback: bool = False
    """A trainer framework will load a state if there is one, so a mismatch is never the user's mistake."""
    is_sharded: bool = False
    has_own_function: bool = False
    """The daemon gets the result of the user's avg_fn instead of the weights, so older runs and daemons have no checksums of them."""
    are_weights_rounded: bool = False
    """The weights look as if a checkpoint had stored them in 16 bits."""
    is_shard_lost: bool = False
    is_loaded_late: bool = False
    """After the constructor the script has loaded weights, with an optimizer that has stepped. A new run starts from those."""
    may_load_weights: bool = False
    """Some weights are still the constructor's, so the script may load the checkpoint's after the EMA's state."""
    is_rerun: bool = False
    """An earlier EMA of this process has trained under the name, and no weights were loaded since the constructor."""
    is_archiving: bool = True
    """The daemon has a state directory. Only messages depend on this and on is_rerun."""

    @property
    def runs(self) -> tuple[Run, ...]:
        return self.current, *self.archived

    @property
    def is_asked(self) -> bool:
        """Whether the script has said what is to become of the run."""
        return self.resume is not None or self.rewind != "refuse" or self.updates > 0

    @property
    def replaces(self) -> bool:
        return self.resume in ("never", "anew")


class Action(Enum):
    """What to do. After ADAPT and BRING_BACK, and after ROLL_BACK for a loaded state, the facts are new, and decided on again."""

    WAIT = auto()  # change nothing yet; reads get the current run
    WAIT_NEW = auto()  # change nothing yet; reads get the weights with which a new run would start
    REFUSE = auto()
    CONTINUE = auto()
    ROLL_BACK = auto()
    RESTORE = auto()
    START_NEW = auto()
    BRING_BACK = auto()
    ADAPT = auto()


class Reason(Enum):
    """Why. messages.py has a message for each that users need to know."""

    UNDECIDED = auto()
    ASKED = auto()
    UNPROVEN = auto()  # the script reads a run without having asked for it, and its weights are not the run's newest
    NO_RUN = auto()
    NO_EMA_OF_STEPS = auto()
    MISMATCH = auto()
    SHARD_LOST = auto()
    NEWEST_WEIGHTS = auto()
    EARLIER_WEIGHTS = auto()
    INITIAL_WEIGHTS = auto()
    OTHER_WEIGHTS = auto()
    SIMILAR_WEIGHTS = auto()  # they may be of a step that was not copied, but the optimizer is fresh
    FRESH_OPTIMIZER = auto()
    UNTRACKED = auto()
    RUN_IS_AHEAD = auto()
    UNKNOWN_WEIGHTS = auto()
    ARCHIVED_RUN = auto()
    OWN_STATE = auto()
    PROBABLY_OWN_STATE = auto()
    OTHER_STATE = auto()


@dataclass(frozen=True)
class Decision:
    """An action, and the reason for it."""

    action: Action
    reason: Reason
    updates: int = 0
    """The count from which training continues."""
    step: int = 0
    """ROLL_BACK: the step to go to."""
    run: int = 0
    """BRING_BACK: the index in Facts.archived."""

    @property
    def is_guess(self) -> bool:
        """Whether the script may have meant something else."""
        guesses = Reason.UNPROVEN, Reason.UNKNOWN_WEIGHTS, Reason.UNTRACKED, Reason.FRESH_OPTIMIZER
        return self.reason in guesses or (self.reason is Reason.EARLIER_WEIGHTS and self.step != self.updates)

    @property
    def may_be_of_run(self) -> bool:
        """Whether a new EMA starts although the weights may be a stored run's. A read then gets the raw weights."""
        reasons = Reason.SIMILAR_WEIGHTS, Reason.UNKNOWN_WEIGHTS, Reason.FRESH_OPTIMIZER
        return self.action in (Action.START_NEW, Action.WAIT_NEW) and self.reason in reasons


def decide(facts: Facts) -> Decision:
    """Returns what to do with the run under the name."""
    if facts.occasion == "construction":
        return _at_construction(facts)
    if facts.loaded is not None:
        return _for_state(facts, facts.loaded)
    decision = _without_state(facts)
    return _for_peek(facts, decision) if facts.occasion == "peek" else decision


def is_private(facts: Facts, decision: Decision) -> bool:
    """Whether a decision about weights waits for the job's next update. What the script has asked for does not."""
    if facts.current.step == 0 and facts.mismatch not in ("layout", "tensors"):  # with these the step is not known
        return False
    if _is_proven(facts, decision):
        return True
    is_untouched = facts.mismatch == "none" and decision.reason is not Reason.UNKNOWN_WEIGHTS
    return decision.reason is not Reason.ASKED and not (decision.action is Action.CONTINUE and is_untouched)


def is_import(facts: Facts, decision: Decision) -> bool:
    """Whether the script gives the name the EMA of an unrelated training."""
    is_unrelated = facts.current.lineage == "other" and not facts.current.resembles
    has_other_name = facts.loaded is not None and facts.loaded.has_other_name
    return decision.reason is Reason.OTHER_STATE and is_unrelated and has_other_name


def is_identified(facts: Facts) -> bool:
    """Whether other weights could not tell better which run the job belongs to."""
    if facts.loaded is None:
        return has_weights_after(facts.runs, 0)
    return any(_evidence(run, facts, facts.loaded) >= _Evidence.WEIGHTS for run in facts.runs)


def starts_from_constructor(facts: Facts, decision: Decision) -> bool:
    """Whether the EMA starts from the weights that its constructor has seen."""
    is_new = decision.action is Action.START_NEW or facts.current.is_created
    return is_new and facts.loaded is None and not (facts.is_edited or facts.is_loaded_late)


def has_weights_after(runs: Iterable[Run], step: int) -> bool:
    """Whether one of the runs has had the model's weights after this step."""
    return any(_has_weights(run) and run.match_step > step for run in runs)


def _has_weights(run: Run) -> bool:
    return run.match in (Match.NEWEST, Match.EARLIER) and run.match_step > 0


def _is_proven(facts: Facts, decision: Decision) -> bool:
    """Whether the run continues only because the model has its latest weights."""
    is_newest = facts.current.match is Match.NEWEST and facts.current.step > 0
    return is_newest and decision.action is Action.CONTINUE and not (facts.is_asked or decision.is_guess)


def _at_construction(facts: Facts) -> Decision:
    if facts.mismatch == "none" or facts.is_shard_lost:
        return _held_back(_without_state(facts))
    if facts.replaces:
        return Decision(Action.START_NEW, Reason.ASKED, facts.updates)
    if facts.is_asked:
        return Decision(Action.REFUSE, Reason.MISMATCH)
    if facts.mismatch == "layout" and not facts.is_sharded:
        return Decision(Action.ADAPT, Reason.MISMATCH)
    if facts.mismatch == "profiles":
        may_wait = facts.current.match is not Match.UNTRACKED
    else:
        may_wait = facts.optimizer in ("fresh", "stateless")
    if may_wait or facts.is_callback:
        return _held_back(_without_state(facts))
    return Decision(Action.REFUSE, Reason.MISMATCH)


def _for_peek(facts: Facts, decision: Decision) -> Decision:
    """A read gets only what the weights prove, or what the script has asked for."""
    is_exact_rollback = decision.action is Action.ROLL_BACK and not decision.is_guess
    is_rewind = decision.reason is Reason.ASKED and facts.rewind != "refuse"
    if is_exact_rollback or is_rewind or decision.action is Action.BRING_BACK or _is_proven(facts, decision):
        return decision
    return _held_back(decision)


def _held_back(decision: Decision) -> Decision:
    if decision.action in (Action.START_NEW, Action.ADAPT):
        reason = Reason.SIMILAR_WEIGHTS if decision.may_be_of_run else Reason.UNDECIDED
        return Decision(Action.WAIT_NEW, reason, decision.updates)
    return Decision(Action.WAIT, Reason.UNPROVEN if decision.is_guess else Reason.UNDECIDED, decision.updates)


def _without_state(facts: Facts) -> Decision:
    run, is_asked = facts.current, facts.resume is not None or facts.rewind != "refuse"
    count = facts.updates if facts.assigned is None else facts.assigned
    new = Action.CONTINUE if run.is_created and not facts.is_loaded_late else Action.START_NEW
    if facts.replaces:
        return Decision(new, Reason.ASKED, count)
    if facts.is_shard_lost:
        return Decision(Action.START_NEW, Reason.SHARD_LOST, count)
    if facts.mismatch == "layout" and facts.optimizer != "fresh":
        return Decision(Action.ADAPT, Reason.MISMATCH)
    if facts.mismatch in ("layout", "tensors"):
        return Decision(Action.START_NEW, Reason.MISMATCH, count)
    if facts.rewind != "refuse" and run.step:
        return Decision(Action.ROLL_BACK, Reason.ASKED, facts.updates, step=facts.updates)
    if not is_asked and facts.is_training and (run.step == 0 or run.match is Match.NONE):
        for index, archived in enumerate(facts.archived):
            if _is_resumed_by(archived, facts):
                return Decision(Action.BRING_BACK, Reason.ARCHIVED_RUN, archived.match_step, run=index)
    if run.is_created:
        return Decision(new, _reason_without_run(facts), count)
    if is_asked or facts.is_edited or not facts.is_training:
        return _continued(
            facts, Reason.ASKED if is_asked or facts.updates or run.match is Match.NEWEST else Reason.UNPROVEN, run.step
        )
    return _by_weights(facts, count)


def _reason_without_run(facts: Facts) -> Reason:
    return Reason.NO_EMA_OF_STEPS if facts.optimizer == "stepped" else Reason.NO_RUN


def _is_resumed_by(run: Run, facts: Facts) -> bool:
    """Whether the weights say that training continues this run. With a fresh optimizer, earlier weights start a fine-tuning."""
    return run.match is Match.NEWEST and run.match_step > 0 or run.match is Match.EARLIER and facts.optimizer != "fresh"


def _continued(facts: Facts, reason: Reason, updates: int) -> Decision:
    is_ahead = 0 < facts.updates < facts.current.step
    return Decision(Action.CONTINUE, Reason.RUN_IS_AHEAD if is_ahead else reason, facts.updates or updates)


def _by_weights(facts: Facts, count: int) -> Decision:
    run, is_fresh = facts.current, facts.optimizer == "fresh" and not count
    if run.match is Match.UNTRACKED:
        if run.resembles or facts.updates:
            return _continued(facts, Reason.ASKED if facts.updates else Reason.UNTRACKED, run.step)
        return Decision(Action.START_NEW, Reason.UNTRACKED, count)
    if run.step == 0:
        return Decision(Action.START_NEW, _reason_without_run(facts), count)
    if run.match is Match.NEWEST or (facts.updates and run.match is not Match.NONE):
        return _continued(facts, Reason.FRESH_OPTIMIZER if is_fresh else Reason.NEWEST_WEIGHTS, run.match_step)
    if run.match is Match.INITIAL:
        return Decision(Action.START_NEW, Reason.INITIAL_WEIGHTS, count)
    if is_fresh and any(one.match is Match.EARLIER for one in facts.runs):
        return Decision(Action.START_NEW, Reason.FRESH_OPTIMIZER)
    if run.match is Match.EARLIER:
        return Decision(Action.ROLL_BACK, Reason.EARLIER_WEIGHTS, run.match_step, step=_nearest(run, run.match_step))
    may_be_uncopied = run.resembles and run.has_gaps
    has_progress = facts.optimizer == "stepped" or count
    may_have_progress = facts.optimizer == "stateless" and facts.is_every_auto
    if facts.updates or (run.resembles and has_progress) or (may_be_uncopied and may_have_progress):
        return _guess(facts, count)
    return Decision(Action.START_NEW, Reason.SIMILAR_WEIGHTS if may_be_uncopied else Reason.OTHER_WEIGHTS, count)


def _guess(facts: Facts, count: int) -> Decision:
    """Training resumes from weights that the run does not know: they were converted, or are of a step that was not copied."""
    run, steps = facts.current, count or facts.optimizer_steps
    if steps is not None and steps < run.step:
        if run.has_gaps and run.resembles:  # as for the earlier weights of a run that has copied every step
            return Decision(Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, steps, step=_nearest(run, steps))
        # A later version would skip updates until training has caught up, on the strength of a guess.
        earlier = [step for step in run.versions if step <= steps]
        if not earlier:
            return Decision(Action.START_NEW, Reason.UNKNOWN_WEIGHTS, count)
        return Decision(Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, steps, step=max(earlier))
    # A script that does not update at every step has an optimizer with more steps than updates.
    is_count = steps is not None and (_is_before_next_copy(run, facts, steps) or steps == facts.updates)
    return Decision(Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, steps if steps is not None and is_count else run.step)


def _is_before_next_copy(run: Run, facts: Facts, steps: int) -> bool:
    """Whether the run's job may have come to this step without another version."""
    every = EVERY_MAX if facts.is_every_auto and run.has_gaps else facts.every
    return run.step <= steps < run.step + every


def _nearest(run: Run, step: int) -> int:
    return min(sorted(run.versions | {run.step}), key=lambda other: abs(other - step))


class _Evidence(int, Enum):
    """How sure it is that a loaded state is of a run."""

    NONE = 0
    BEHIND = 1  # nothing speaks against it, but the run has not reached the state's step
    POSSIBLE = 2
    RELATED = 3
    WEIGHTS = 4
    VALUES = 5
    ID = 6


_UNRELATED = _Evidence.BEHIND, -1
"""An archived run comes back only for more than this."""


def _kinship(run: Run, facts: Facts, loaded: Loaded) -> tuple[_Evidence, int]:
    """Of a state's runs, the one that shares most steps with it has most of its scores and snapshot= files."""
    return _evidence(run, facts, loaded), -1 if run.shared is None else run.shared


def _for_state(facts: Facts, loaded: Loaded) -> Decision:
    run = facts.current
    count = loaded.updates if loaded.updates is not None else facts.updates
    if loaded.step == 0 or (loaded.updates is None and facts.replaces):  # the count would be the stored run's
        return Decision(Action.START_NEW, Reason.OTHER_STATE if run.step else Reason.NO_RUN, count)
    is_usable = facts.mismatch != "tensors" and not facts.is_shard_lost
    evidence = _evidence(run, facts, loaded) if is_usable else _Evidence.NONE
    for index, archived in sorted(
        enumerate(facts.archived), key=lambda pair: _kinship(pair[1], facts, loaded), reverse=True
    )[:1]:
        if _kinship(archived, facts, loaded) > max(
            _kinship(run, facts, loaded) if is_usable else _UNRELATED, _UNRELATED
        ):
            return Decision(Action.BRING_BACK, Reason.ARCHIVED_RUN, run=index)
    if is_usable and facts.mismatch == "layout" and (evidence or not loaded.has_ids):
        return Decision(Action.ADAPT, Reason.MISMATCH)
    if evidence is _Evidence.NONE:
        return Decision(Action.START_NEW, Reason.OTHER_STATE if run.step else Reason.NO_RUN, count)
    decision = Decision(
        Action.RESTORE, Reason.OWN_STATE if evidence > _Evidence.POSSIBLE else Reason.PROBABLY_OWN_STATE, count
    )
    if loaded.updates is None:
        decision = replace(decision, updates=_count_of(run, facts))
    if loaded.has_header or facts.replaces:
        return decision
    # The state may be rounded to the model's dtype, or lack profiles. If the daemon has the same version, it has all of it.
    step = decision.updates if loaded.step is None else loaded.step
    if run.values == "same" and (loaded.step is None or step == run.step):
        return replace(decision, action=Action.CONTINUE)
    if step < run.step and step in run.versions:
        return replace(decision, action=Action.ROLL_BACK, step=step)
    return decision


def _evidence(run: Run, facts: Facts, loaded: Loaded) -> _Evidence:
    if run.lineage == "same" or run.shared is not None:
        return _Evidence.ID
    if run.step and run.values != "other":
        return _Evidence.VALUES
    if _has_weights(run) and loaded.updates in (None, run.match_step):
        return _Evidence.WEIGHTS
    if run.lineage == "related":
        return _Evidence.RELATED
    if not loaded.has_header and 0 < (loaded.step or 0) < run.step:
        # Of steps with equal weights the daemon names the last, so these may also be those of the state's step.
        if has_weights_after([run], loaded.updates or 0):
            return _Evidence.RELATED
        if facts.may_load_weights and run.resembles and facts.mismatch == "none":
            return _Evidence.POSSIBLE
    is_start = loaded.updates is None and (
        facts.optimizer == "fresh" or run.match is Match.INITIAL
    )  # as after timm's set()
    if loaded.has_ids or run.step == 0 or is_start or not run.resembles:
        return _Evidence.NONE
    step = facts.optimizer_steps if loaded.step is None else loaded.step
    if step is not None and run.step < step:
        return _Evidence.BEHIND
    # Gaps that the script's every= does not explain come from every="auto", from a policy that skips, or from an outage.
    is_copied = not run.has_gaps if facts.every == 1 else loaded.updates is not None and loaded.updates == loaded.step
    is_checked = is_copied and not facts.are_weights_rounded and run.step - (step or run.step) < CHECKSUM_STEPS
    return (
        _Evidence.NONE
        if is_checked and run.match is not Match.UNTRACKED and not facts.has_own_function
        else _Evidence.POSSIBLE
    )


def _count_of(run: Run, facts: Facts) -> int:
    """The count for a state that has none."""
    if run.match in (Match.NEWEST, Match.EARLIER):
        return run.match_step
    steps = facts.optimizer_steps
    if steps is None or (run.values != "other" and not _is_before_next_copy(run, facts, steps)):
        return run.step
    return steps

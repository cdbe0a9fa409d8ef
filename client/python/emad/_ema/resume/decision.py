"""Decides whether a stored run is resumed, rolled back or replaced.

All such decisions are made here, by pure functions.

An EMA state in the user's checkpoint always wins. It is restored into the run that it came from, which preserves that
run's scores. Without a state, the model's weights decide. A matching checksum proves that they belong to a run. Weights
that only resemble a run allow a guess, and the user is warned. In all other cases the job behaves as if the name were
new. A constructor does not replace a run unless asked to, because most scripts load their checkpoint afterwards.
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
"""What triggers a decision. A "peek" is a read of the EMA that the script may make only in order to load into it.

Examples are accessing `ema.ema` to call its load_state_dict(), and the state_dict() that a distributed checkpoint is
loaded into.
"""

Mismatch = Literal["none", "profiles", "layout", "tensors"]
"""How the stored run differs from the script. "layout" means the same tensors with other dtypes or another sharding."""

CHECKSUM_STEPS = 4000
"""The daemon keeps the weight checksums of at least this many pushes."""


class Match(Enum):
    """Which step of a run has the same checksum as the model's weights."""

    UNTRACKED = auto()  # The run has no checksums, because it was imported or started by an old release.
    NEWEST = auto()
    EARLIER = auto()
    INITIAL = auto()
    NONE = auto()


@dataclass(frozen=True)
class Run:
    """A current or archived run that the daemon stores under the job's name."""

    step: int
    match: Match = Match.NONE
    match_step: int = 0
    versions: frozenset[int] = frozenset()
    """The steps to which the run can be rolled back."""
    is_created: bool = False
    """Whether this job's constructor has created the run."""
    lineage: Literal["same", "related", "other"] = "other"
    """How the run ids in a loaded state relate to this run. "related" means another branch of the same original run."""
    values: Literal["same", "rounded", "other"] = "other"
    """How a loaded state compares with the run's newest values. "rounded" means equal after rounding to 16 bits."""
    has_gaps: bool = False
    """Whether some steps' weights were never pushed, so that the daemon has no checksum to recognize them by."""
    shared: int | None = None
    """The last step that the run has in common with a loaded state, or None if they share no branch."""
    resembles: bool = False
    """Whether the run's EMA is similar to the loaded state or, without a state, to the model's weights."""
    id: str | None = field(default=None, compare=False)
    """For an archived run, its id at this rank's daemon. `model` below is the name under which it can be read."""
    model: str | None = field(default=None, compare=False)


@dataclass(frozen=True)
class Loaded:
    """An EMA state that the script has loaded."""

    updates: int | None
    """The state's update count, or None if it has none, as with timm."""
    step: int | None
    """The last update that the state's tensors include. With every=4 it may be less than `updates`."""
    has_header: bool = False
    """Whether the state has emad's header, and thus all profiles in full precision."""
    has_ids: bool = False
    is_narrow: bool = False
    """Whether this rank's loaded tensors are 16-bit although the EMA is more precise. This only affects messages."""
    has_other_name: bool = False
    """Whether the state was saved under a run name other than this job's."""


@dataclass(frozen=True)
class Facts:
    """The inputs of a decision. They are the same on all ranks."""

    occasion: Occasion
    current: Run
    archived: tuple[Run, ...] = ()
    mismatch: Mismatch = "none"
    loaded: Loaded | None = None
    resume: Resume | None = None
    rewind: Rewind = "refuse"
    updates: int = 0
    """The constructor's `updates` option."""
    assigned: int | None = None
    """An update count that the script has assigned after construction, without loading values."""
    every: int = 1
    is_every_auto: bool = False
    """Whether every="auto" is used. The job that is being resumed may then have chosen any interval up to EVERY_MAX."""
    optimizer: Progress = "absent"
    optimizer_steps: int | None = None
    is_training: bool = True
    """False if the script has no optimizer and has made no update, so that it may only want to read the EMA."""
    is_edited: bool = False
    """Whether the script has read the stored EMA and changed some of its tensors, as update_bn() does."""
    is_callback: bool = False
    """Whether Lightning or Transformers drives the EMA. They load checkpoints later, so a mismatch is no error yet."""
    is_sharded: bool = False
    has_own_function: bool = False
    """Whether the job pushes the results of a custom avg_fn. Older runs of that kind have no weight checksums."""
    are_weights_rounded: bool = False
    """Whether the weights seem to have been rounded to 16 bits by a checkpoint."""
    is_shard_lost: bool = False
    is_loaded_late: bool = False
    """Whether the script has loaded weights and an already stepped optimizer after it constructed the EMA.

    If a new run starts, it starts from those weights.
    """
    may_load_weights: bool = False
    """Whether some weights are unchanged since construction, so the script may still load them after the EMA state."""
    is_rerun: bool = False
    """Whether an earlier EMA in this process has trained under this name, and this one saw no weights being loaded."""
    is_archiving: bool = True
    """Whether the daemon has a state directory to archive runs in. Like `is_rerun`, this only affects messages."""

    @property
    def runs(self) -> tuple[Run, ...]:
        return self.current, *self.archived

    @property
    def is_asked(self) -> bool:
        """Whether the script has passed `resume`, `rewind` or `updates` to say what should happen to the stored run."""
        return self.resume is not None or self.rewind != "refuse" or self.updates > 0

    @property
    def replaces(self) -> bool:
        return self.resume in ("never", "anew")


class Action(Enum):
    """The action to take on the stored run.

    ADAPT, BRING_BACK, and ROLL_BACK with a loaded state only prepare the run. Another decision follows them.
    """

    WAIT = auto()  # Change nothing yet. Reads return the stored run.
    WAIT_NEW = auto()  # Change nothing yet. Reads return the initial weights of a new run.
    REFUSE = auto()
    CONTINUE = auto()
    ROLL_BACK = auto()
    RESTORE = auto()
    START_NEW = auto()
    BRING_BACK = auto()
    ADAPT = auto()


class Reason(Enum):
    """The reason for an action. messages.py has a message for each reason that users need to know."""

    UNDECIDED = auto()
    ASKED = auto()
    UNPROVEN = auto()  # The script reads a stored run without `resume=`, and the model lacks its newest weights.
    NO_RUN = auto()
    NO_EMA_OF_STEPS = auto()
    MISMATCH = auto()
    SHARD_LOST = auto()
    NEWEST_WEIGHTS = auto()
    EARLIER_WEIGHTS = auto()
    INITIAL_WEIGHTS = auto()
    OTHER_WEIGHTS = auto()
    SIMILAR_WEIGHTS = auto()  # The weights may be from a step that every= skipped, but the optimizer has no steps.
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
    """The update count from which training continues."""
    step: int = 0
    """For ROLL_BACK, the step to roll back to."""
    run: int = 0
    """For BRING_BACK, the index of the run in Facts.archived."""

    @property
    def is_guess(self) -> bool:
        """Whether the decision is a guess, which may not be what the user intended."""
        guesses = Reason.UNPROVEN, Reason.UNKNOWN_WEIGHTS, Reason.UNTRACKED, Reason.FRESH_OPTIMIZER
        return self.reason in guesses or (self.reason is Reason.EARLIER_WEIGHTS and self.step != self.updates)

    @property
    def may_be_of_run(self) -> bool:
        """Whether a new EMA starts although the weights may belong to a stored run.

        Reading the EMA then returns the model's weights instead of that run's average.
        """
        reasons = Reason.SIMILAR_WEIGHTS, Reason.UNKNOWN_WEIGHTS, Reason.FRESH_OPTIMIZER
        return self.action in (Action.START_NEW, Action.WAIT_NEW) and self.reason in reasons


def decide(facts: Facts) -> Decision:
    """Returns what to do with the run that is stored under the job's name."""
    if facts.occasion == "construction":
        return _at_construction(facts)
    if facts.loaded is not None:
        return _for_state(facts, facts.loaded)
    decision = _without_state(facts)
    return _for_peek(facts, decision) if facts.occasion == "peek" else decision


def is_private(facts: Facts, decision: Decision) -> bool:
    """Whether the decision must not change the stored run before the job's next update.

    Until then it only affects what this job reads. A decision that the script has asked for is applied at once.
    """
    # With these two mismatches the run's step is unknown, so 0 does not mean that the run is empty.
    if facts.current.step == 0 and facts.mismatch not in ("layout", "tensors"):
        return False
    if _is_proven(facts, decision):
        return True
    is_untouched = facts.mismatch == "none" and decision.reason is not Reason.UNKNOWN_WEIGHTS
    return decision.reason is not Reason.ASKED and not (decision.action is Action.CONTINUE and is_untouched)


def is_import(facts: Facts, decision: Decision) -> bool:
    """Whether the loaded state was saved under another name and is unrelated to the current run."""
    is_unrelated = facts.current.lineage == "other" and not facts.current.resembles
    has_other_name = facts.loaded is not None and facts.loaded.has_other_name
    return decision.reason is Reason.OTHER_STATE and is_unrelated and has_other_name


def is_identified(facts: Facts) -> bool:
    """Whether the weights or the loaded state already show which stored run the job belongs to."""
    if facts.loaded is None:
        return has_weights_after(facts.runs, 0)
    return any(_evidence(run, facts, facts.loaded) >= _Evidence.WEIGHTS for run in facts.runs)


def starts_from_constructor(facts: Facts, decision: Decision) -> bool:
    """Whether the EMA starts from the weights that the model had when the EMA was constructed."""
    is_new = decision.action is Action.START_NEW or facts.current.is_created
    return is_new and facts.loaded is None and not (facts.is_edited or facts.is_loaded_late)


def has_weights_after(runs: Iterable[Run], step: int) -> bool:
    """Whether the model's weights match one of the runs at a step later than `step`."""
    return any(_has_weights(run) and run.match_step > step for run in runs)


def _has_weights(run: Run) -> bool:
    return run.match in (Match.NEWEST, Match.EARLIER) and run.match_step > 0


def _is_proven(facts: Facts, decision: Decision) -> bool:
    """Whether the decision is to continue because the model's weights match the run's newest checksum."""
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
    """Returns `decision` if checksums prove it or the script passed `rewind`. Otherwise, postpones it."""
    is_exact_rollback = decision.action is Action.ROLL_BACK and not decision.is_guess
    is_rewind = decision.reason is Reason.ASKED and facts.rewind != "refuse"
    is_certain = is_exact_rollback or is_rewind or decision.action is Action.BRING_BACK or _is_proven(facts, decision)
    if is_certain:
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
    searches_archive = not is_asked and facts.is_training and (run.step == 0 or run.match is Match.NONE)
    if searches_archive:
        for index, archived in enumerate(facts.archived):
            if _is_resumed_by(archived, facts):
                return Decision(Action.BRING_BACK, Reason.ARCHIVED_RUN, archived.match_step, run=index)
    if run.is_created:
        return Decision(new, _reason_without_run(facts), count)
    ignores_weights = is_asked or facts.is_edited or not facts.is_training
    if ignores_weights:
        is_intended = is_asked or facts.updates or run.match is Match.NEWEST
        return _continued(facts, Reason.ASKED if is_intended else Reason.UNPROVEN, run.step)
    return _by_weights(facts, count)


def _reason_without_run(facts: Facts) -> Reason:
    return Reason.NO_EMA_OF_STEPS if facts.optimizer == "stepped" else Reason.NO_RUN


def _is_resumed_by(run: Run, facts: Facts) -> bool:
    """Whether the weights show that training continues this run.

    Weights of an earlier step with a fresh optimizer do not count, because they start a fine-tuning run.
    """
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
    continues_as_is = run.match is Match.NEWEST or (facts.updates and run.match is not Match.NONE)
    if continues_as_is:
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
    seems_resumed = facts.updates or (run.resembles and has_progress) or (may_be_uncopied and may_have_progress)
    if seems_resumed:
        return _guess(facts, count)
    return Decision(Action.START_NEW, Reason.SIMILAR_WEIGHTS if may_be_uncopied else Reason.OTHER_WEIGHTS, count)


def _guess(facts: Facts, count: int) -> Decision:
    """Decides for weights that match no checksum of the run. They may have been cast, or every= skipped their step."""
    run, steps = facts.current, count or facts.optimizer_steps
    if steps is not None and steps < run.step:
        # If every= may have skipped this step, roll back to the nearest stored version, as for an exact match.
        may_skip_steps = facts.every > 1 or facts.is_every_auto
        is_uncopied_step = may_skip_steps and run.has_gaps and run.resembles
        if is_uncopied_step:
            return Decision(Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, steps, step=_nearest(run, steps))
        # Do not pick a later version on a mere guess, because the EMA would skip updates until training caught up.
        earlier = [step for step in run.versions if step <= steps]
        if not earlier:
            return Decision(Action.START_NEW, Reason.UNKNOWN_WEIGHTS, count)
        return Decision(Action.ROLL_BACK, Reason.UNKNOWN_WEIGHTS, steps, step=max(earlier))
    # Use the optimizer's step count only if it is plausible. A script may update the EMA less often than it steps.
    is_count = steps is not None and (_is_before_next_copy(run, facts, steps) or steps == facts.updates)
    return Decision(Action.CONTINUE, Reason.UNKNOWN_WEIGHTS, steps if steps is not None and is_count else run.step)


def _is_before_next_copy(run: Run, facts: Facts, steps: int) -> bool:
    """Whether the previous job could have reached step `steps` before its next push of the weights was due."""
    every = EVERY_MAX if facts.is_every_auto and run.has_gaps else facts.every
    return run.step <= steps < run.step + every


def _nearest(run: Run, step: int) -> int:
    return min(sorted(run.versions | {run.step}), key=lambda other: abs(other - step))


class _Evidence(int, Enum):
    """How strong the evidence is that a loaded state belongs to a run, from weakest to strongest."""

    NONE = 0
    BEHIND = 1  # The state may be from this run, but the run has not reached the state's step.
    POSSIBLE = 2
    RELATED = 3
    WEIGHTS = 4
    VALUES = 5
    ID = 6


_UNRELATED = _Evidence.BEHIND, -1
"""The _kinship() of an unrelated run. An archived run must score higher to be restored."""


def _kinship(run: Run, facts: Facts, loaded: Loaded) -> tuple[_Evidence, int]:
    """Returns a sort key for how well a run matches a loaded state.

    With equal evidence, the run that shares more steps wins, because it has more of the scores and snapshot files.
    """
    return _evidence(run, facts, loaded), -1 if run.shared is None else run.shared


def _for_state(facts: Facts, loaded: Loaded) -> Decision:
    run = facts.current
    count = loaded.updates if loaded.updates is not None else facts.updates
    # With resume="never", a state without an update count must not inherit the stored run's.
    must_not_inherit = loaded.updates is None and facts.replaces
    if loaded.step == 0 or must_not_inherit:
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
    needs_new_layout = is_usable and facts.mismatch == "layout" and (evidence or not loaded.has_ids)
    if needs_new_layout:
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
    # A state without a header may be rounded or lack profiles, so prefer the daemon's copy of the same version.
    step = decision.updates if loaded.step is None else loaded.step
    is_newest_version = run.values == "same" and (loaded.step is None or step == run.step)
    if is_newest_version:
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
        # If several steps had equal weights, the daemon reports only the last. So weights that match a later step may
        # also be those of the state's step.
        if has_weights_after([run], loaded.updates or 0):
            return _Evidence.RELATED
        may_match_later = facts.may_load_weights and run.resembles and facts.mismatch == "none"
        if may_match_later:
            return _Evidence.POSSIBLE
    # If training is just starting, a state without an update count holds only initial values, as from timm's set().
    is_start = loaded.updates is None and (facts.optimizer == "fresh" or run.match is Match.INITIAL)
    is_ruled_out = loaded.has_ids or run.step == 0 or is_start or not run.resembles
    if is_ruled_out:
        return _Evidence.NONE
    step = facts.optimizer_steps if loaded.step is None else loaded.step
    if step is not None and run.step < step:
        return _Evidence.BEHIND
    # The weights did not match. That rules this run out only if the daemon surely has a checksum for the state's step.
    # Steps can lack one because of every=, every="auto", a policy that skips updates, or an outage.
    is_copied = not run.has_gaps if facts.every == 1 else loaded.updates is not None and loaded.updates == loaded.step
    is_checked = is_copied and not facts.are_weights_rounded and run.step - (step or run.step) < CHECKSUM_STEPS
    would_have_matched = is_checked and run.match is not Match.UNTRACKED and not facts.has_own_function
    return _Evidence.NONE if would_have_matched else _Evidence.POSSIBLE


def _count_of(run: Run, facts: Facts) -> int:
    """Infers the update count for a loaded state that has none."""
    if run.match in (Match.NEWEST, Match.EARLIER):
        return run.match_step
    steps = facts.optimizer_steps
    if steps is None:
        return run.step
    contradicts_values = run.values != "other" and not _is_before_next_copy(run, facts, steps)
    return run.step if contradicts_values else steps

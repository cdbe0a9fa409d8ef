"""Collects the facts that a script supplies, has decision.py decide, and carries the decision out.

    PENDING --first update, read or loaded state--> OPEN --another EMA of this process takes the name--> DISPLACED
                                                      ^--------------next update, under a new name------------'
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import Enum, auto
from typing import Any

from .._errors import ArgumentError, Error, ManifestError, NoVersionError
from .._warn import ResumeWarning, UsageWarning, warn
from . import names, reasons
from .decision import (
    Action,
    Decision,
    Facts,
    Loaded,
    Match,
    Occasion,
    Optimizer,
    Reason,
    Run,
    decide,
)
from .facts import Runs, are_rounded, has_16_bits, optimizer_facts, survey
from .pusher import Pusher
from .session import Seed, Session
from .source import Tensors, boxes_in, cpu_copy
from .state import Count, Header

_log = logging.getLogger("emad")


class Phase(Enum):
    PENDING = auto()  # nothing under the name has been changed
    OPEN = auto()
    DISPLACED = auto()


@dataclass(frozen=True)
class Incoming:
    """An EMA state by the registered names."""

    profiles: Mapping[str, Tensors]
    updates: int | None = None
    calls: float | None = None
    header: Header | None = None
    is_own: bool = False
    """It was read from the current run."""


@dataclass
class _Supplied:
    """What is known of a training until it is decided."""

    state: Incoming | None = None
    assigned: int | None = None
    is_edited: bool = False
    is_training: bool = False
    optimizer: tuple[Optimizer, int | None] | None = None
    """As it was before the first step."""
    weights: Tensors | None = None
    """A copy from before the first step or, without optimizer=, from the constructor."""
    buffers: Tensors = field(default_factory=dict)
    """From the constructor, because the first forward pass changes them."""
    marks: Sequence[Any] = ()
    missed: int = 0
    """Updates during which the decision could not be carried out."""


class Resumer:
    """The life cycle of the process that pushes."""

    def __init__(self, session: Session, pusher: Pusher, *, has_own_function: bool = False, is_callback: bool = False) -> None:
        self._session, self._pusher, self._source = session, pusher, session.source
        self._has_own_function, self._is_callback = has_own_function, is_callback
        self.phase = Phase.PENDING
        self.generation = 0
        """Changes whenever the EMA is replaced other than by an update."""
        self.ids: tuple[tuple[str, ...], tuple[str, ...]] = ((), ())
        """The run's ids and origins on all nodes."""
        self.is_fresh = False
        """Whether the constructor has created the first run under the name, so that the daemon need not be asked again."""
        self._is_created = self._is_shard_lost = False
        self._supplied = _Supplied()
        self.read_profiles: Callable[[], Incoming]
        """Set by the engine: reads the run's profiles."""
        self._peeked: tuple[Sequence[Any], bool] | None = None

    def open(self) -> None:
        """Registers for the run as it is. A collective."""
        session, options = self._session, self._session.options
        replaces = options.resume in ("never", "anew")
        try:
            if not session.is_unnamed and not replaces:
                latest = options.updates if options.rewind == "back" else None
                self._is_shard_lost = session.topology.take_over(session.client, session.name, options.resume or "auto", latest)
            if replaces and session.topology.has_other_nodes or session.is_unnamed:
                session.mismatch = "tensors"
            elif not self._is_shard_lost:
                session.join(options.resume if options.resume in ("must", "adapt") else "auto", options.updates)
        except ManifestError as refusal:
            session.mismatch, session.refusal = "layout", refusal
        except Error:
            if not replaces:
                raise
            session.mismatch = "tensors"  # a run that cannot be joined, such as a damaged one, can still be replaced
        self._decide_at_construction()
        is_settled = options.resume in ("auto", "must", "adapt") and options.rewind == "refuse" and session.mismatch == "none"
        if is_settled and session.topology.has_other_nodes and not self._is_shard_lost:
            self.settle()  # this replaces nothing, and no node then waits for the others in its first update

    def before_step(self, optimizers: Sequence[Any]) -> None:
        """Keeps what the first optimizer step is about to change."""
        supplied = self._supplied
        if self.phase is Phase.PENDING and supplied.optimizer is None:
            supplied.is_training = True
            supplied.optimizer = optimizer_facts(self._session, [*self._optimizers(), *optimizers], self.is_fresh and supplied.state is None)
            if not self.is_fresh:
                supplied.weights = cpu_copy(self._present_weights())

    def before_update(self) -> bool:
        """Returns whether the update can be pushed. A failure is a warning, and the next update tries again."""
        self._supplied.is_training = True
        try:
            if self.phase is Phase.DISPLACED:
                self._take_new_name()
            else:
                self.settle()
        except Exception as error:  # noqa: BLE001  # training continues
            self._supplied.missed += 1
            self._pusher.fail(error, updates=self._pusher.count.updates + 1)
        return self.phase is Phase.OPEN

    def settle(self) -> None:
        """Decides, if that is still to be done."""
        if self.phase is Phase.PENDING:
            self._resolve("use")

    def peek(self) -> bool:
        """Prepares a read that a load may follow. Returns whether it gets the model's own weights, because a new run would start."""
        supplied = self._supplied
        if self.phase is not Phase.PENDING or self.is_fresh and supplied.state is None:
            return False
        if supplied.state is not None:
            self.settle()
            return False
        marks = self._marks()
        if any(self._session.topology.gather(self._peeked is None or self._peeked[0] != marks)):
            self._peeked = marks, self._resolve("peek").action is Action.WAIT_NEW
            self.generation += 1
        return self._peeked is not None and self._peeked[1]

    def load(self, state: Incoming) -> None:
        """Takes a loaded state. One without a count waits for the next update or read, which may bring the count."""
        if self.phase is Phase.DISPLACED:
            self._supplied.state = state
            self._take_new_name()
        elif state.updates is None and self.phase is Phase.OPEN:
            self.write(state.profiles, is_partial=False)
        elif state.updates is None:
            self._supplied.state = state
            self.generation += 1
        else:
            self._supplied.state, self._supplied.assigned = state, None
            try:
                self._resolve("use")
            finally:
                self._supplied.state = None

    def write(self, profiles: Mapping[str, Tensors], is_partial: bool) -> None:
        """Takes values that the script has written into the EMA. is_partial: into some of its tensors."""
        if self.phase is Phase.PENDING:
            self._supplied.is_edited = self.is_fresh or (is_partial and not (self._peeked and self._peeked[1]))
            if not self._supplied.is_edited or self._supplied.assigned is not None:
                before = self._supplied.state
                self._supplied.state = Incoming({**(before.profiles if before else {}), **profiles})
                return
            self.settle()
        self._reseed(profiles)

    def assign(self, updates: int) -> None:
        """Takes a count that the script has assigned."""
        if self.phase is Phase.PENDING:
            self._supplied.assigned = updates
            self._pusher.count = Count(updates)
        elif updates != self._pusher.count.updates or self._session.mismatch == "profiles":
            self.load(Incoming(self.read_profiles().profiles, updates, is_own=True))

    def restart_schedule(self, values: Tensors, count: int) -> None:
        """Continues the main profile's schedule from another count, at the same step."""
        updates = self._pusher.count.updates
        self._session.seed({self._session.options.profile: Seed(values, count)}, updates)
        self._pusher.count = self._pusher.count._replace(uncounted=updates - count)
        self.generation += 1

    def displace(self, state: Incoming | None) -> None:
        """Keeps the EMA, if it has been updated, because another one of this process takes the name."""
        self.phase, self._supplied = Phase.DISPLACED, _Supplied(state)

    def _decide_at_construction(self) -> None:
        session = self._session
        trainer = session.trainer
        self._is_created = all(session.topology.gather(trainer is not None and not (trainer.resumed and trainer.version)))
        runs = Runs(Run(trainer.last_step if trainer is not None and not self._is_created else 0))
        if session.mismatch == "profiles":
            runs = survey(session, self._compared(self._source.named()), None, None)
        facts = self._facts("construction", runs)
        decision = decide(facts)
        if decision.action is Action.REFUSE:
            assert session.refusal is not None
            raise session.refusal
        if decision.action is Action.ADAPT:
            session.adapt(keeps_profiles=True)
            session.join("must", 0)
            self._decide_at_construction()
            return
        if decision.action is Action.START_NEW:
            session.start_new(self._source.named(), decision.updates, {})
            self._is_created = True
        self._pusher.count = Count(decision.updates, uncounted=self._uncounted(decision.updates > 0 and not self._is_created))
        if self._is_created:
            has_archive = not session.is_unnamed and session.options.resume is None and session.history().get("archived")
            self.is_fresh = not any(session.topology.gather(bool(has_archive)))
        if self.is_fresh:
            self._note_ids(is_new=True)
            return
        weights, buffers = self._source.named(), set(self._source.registration()["buffers"])
        self._supplied.marks = self._marks()
        self._supplied.buffers = cpu_copy({name: value for name, value in weights.items() if name in buffers})
        if not session.optimizers:
            self._supplied.weights = cpu_copy(weights)

    def _resolve(self, occasion: Occasion) -> Decision:
        """Decides until nothing is left to find out."""
        session, supplied = self._session, self._supplied
        state = supplied.state
        if state is not None and state.updates is None and supplied.assigned is not None:
            state = replace(state, updates=supplied.assigned)
        if state is not None and state.header is not None:
            self._pusher.every.load(state.header.every)
        if session.trainer is None and session.mismatch == "none" and not self._is_shard_lost:
            self._rejoin()  # an earlier attempt has failed between two registrations
        may_bring_back, is_stuck = True, False
        while True:
            weights, runs = self._observe(state)
            facts = self._facts(occasion, runs if may_bring_back else replace(runs, archived=()), state, weights)
            facts = replace(facts, is_archive_stuck=is_stuck)
            decision = decide(facts)
            if decision.action in (Action.WAIT, Action.WAIT_NEW):
                self._pusher.count = Count(decision.updates, uncounted=self._pusher.count.uncounted if decision.updates else 0)
                return decision
            if decision.action is Action.BRING_BACK:
                may_bring_back, is_stuck = False, not self._bring_back(runs.ids[decision.run])
                if not is_stuck:
                    self._tell(facts, decision, runs)
            elif decision.action is Action.ADAPT:
                self._is_shard_lost = session.topology.take_over(session.client, session.name, "adapt", None)
                if not self._is_shard_lost:
                    session.adapt()
            elif decision.action is Action.ROLL_BACK and state is not None:
                self._roll_back(decision.step, "aside")
            else:
                self._carry_out(facts, decision, state, weights)
                self._tell(facts, decision, runs)
                assigned = supplied.assigned
                self._supplied = _Supplied()
                if state is None and assigned is not None and assigned != decision.updates:
                    self.assign(assigned)
                self._pusher.count = self._pusher.count._replace(updates=self._pusher.count.updates + supplied.missed)
                return decision

    def _observe(self, state: Incoming | None) -> tuple[Tensors, Runs]:
        """The weights with which training begins, and what the daemon says of them and of a state."""
        session, supplied = self._session, self._supplied
        if self.is_fresh and self.phase is Phase.PENDING:
            return self._source.named(), Runs(Run(0, is_created=True))
        header = None if state is None else state.header
        values = None if state is None or header is not None or state.is_own else state.profiles[session.options.profile]
        has_stepped = supplied.optimizer is not None and supplied.weights is not None
        weights = supplied.weights if has_stepped and supplied.weights is not None else self._present_weights()
        runs = survey(session, self._compared(weights), header, values)
        is_unknown = runs.current.match is Match.NONE and not any(run.match in (Match.NEWEST, Match.EARLIER) for run in runs.archived)
        if is_unknown and not has_stepped and supplied.weights is not None and supplied.is_training and state is None:
            weights = supplied.weights  # no optimizer has told of a step, so the script has changed the weights by itself
            runs = survey(session, self._compared(weights), None, None)
        current = replace(runs.current, is_created=self._is_created and self.phase is Phase.PENDING)
        return weights, replace(runs, current=replace(current, lineage="same") if state is not None and state.is_own else current)

    def _facts(self, occasion: Occasion, runs: Runs, state: Incoming | None = None, weights: Tensors | None = None) -> Facts:
        session, options, supplied = self._session, self._session.options, self._supplied
        optimizer, steps = supplied.optimizer or optimizer_facts(session, self._optimizers(), self.is_fresh and state is None)
        loaded = None
        if state is not None:
            header, replicas = state.header, session.topology.replicas
            has_ids = header is not None and bool(header.runs) and not (replicas is not None and replicas.elsewhere)
            has_header = header is not None or state.is_own
            is_narrow = not has_header and options.precision != "model" and has_16_bits(state.profiles[options.profile], weights or {})
            loaded = Loaded(state.updates, self._step_of(state, state.updates), has_header, has_ids, is_narrow)
        return Facts(
            occasion,
            runs.current,
            runs.archived,
            session.mismatch,
            loaded,
            resume="never" if session.is_unnamed and occasion == "construction" else options.resume,
            rewind=options.rewind,
            updates=options.updates,
            assigned=supplied.assigned,
            every=self._pusher.every.value,
            optimizer=optimizer,
            optimizer_steps=steps,
            is_training=supplied.is_training or bool(session.optimizers) or supplied.assigned is not None,
            is_edited=supplied.is_edited,
            is_callback=self._is_callback,
            is_sharded=session.topology.plan is not None,
            has_own_function=self._has_own_function,
            are_weights_rounded=loaded is not None and weights is not None and all(session.topology.gather(are_rounded(weights))),
            is_shard_lost=self._is_shard_lost,
        )

    def _carry_out(self, facts: Facts, decision: Decision, state: Incoming | None, weights: Tensors) -> None:
        session = self._session
        count, is_new = Count(decision.updates), decision.action is Action.START_NEW or facts.current.is_created
        if decision.action is not Action.START_NEW and session.mismatch == "profiles":
            session.adapt()
            if not is_new:
                _log.warning("'%s': the run had other schedules, and continues with those of the script", session.name)
        if state is not None and decision.action is not Action.CONTINUE:
            count = self._restore(state, decision)
        elif decision.action is Action.START_NEW:
            session.start_new(weights, decision.updates, {})
        elif decision.action is Action.ROLL_BACK and decision.reason is Reason.ASKED:
            self._rewind_as_asked(facts, decision.step)
            count = Count(decision.updates or session.registered().last_step)
        elif decision.action is Action.ROLL_BACK and decision.step != facts.current.step:
            self._roll_back(decision.step, "aside")
        elif decision.archives_first:
            try:
                self._roll_back(facts.current.step, "archive")
            except ArgumentError:  # older daemons cannot archive a copy
                self._roll_back(facts.current.step, "aside")
        if is_new and state is None and facts.assigned and not (decision.action is Action.START_NEW and session.schedule.takes_updates):
            # The schedules of a new run have counted nothing yet, and must continue from the assigned count.
            session.seed({name: Seed(values, facts.assigned) for name, values in self.read_profiles().profiles.items()}, facts.assigned)
        if not is_new and (state is None or decision.action is Action.CONTINUE):
            count = count._replace(uncounted=self._uncounted(True))
        if not self.is_fresh or decision.action is Action.START_NEW:
            self._note_ids(is_new)
        self._pusher.count, self.phase, self._is_shard_lost, self.is_fresh = count, Phase.OPEN, False, False
        self._pusher.prepare()
        self.generation += 1

    def _restore(self, state: Incoming, decision: Decision) -> Count:
        """Seeds all profiles, in the run that the state is of or in a new one."""
        session, main = self._session, self._session.options.profile
        step = self._step_of(state, decision.updates) or 0
        counters = {} if state.header is None else state.header.counters
        seeds = {name: _seed_of(values, counters.get(name), step, state.calls if name == main else None) for name, values in state.profiles.items()}
        missing = [name for name in session.profiles() if name not in seeds]
        is_restored = decision.action is Action.RESTORE
        if is_restored:
            try:
                session.register(self._source.named(), step, "must", "restore")
            except ArgumentError:  # the first releases cannot restore
                is_restored = False
        if is_restored:
            session.seed(seeds, step)
        else:
            session.start_new(seeds[main].values, step, {**seeds, **dict.fromkeys(missing, Seed(seeds[main].values, step))})
        if missing and step and session.topology.is_first:
            source = "keep the daemon's latest values" if is_restored else f"start from the values of '{main}'"
            warn(f"'{session.name}': the loaded state lacks the profiles {missing}, which {source}. {reasons.EXACT}", ResumeWarning)
        return Count(decision.updates) if state.header is None else state.header.count

    def _roll_back(self, step: int, rewind: str) -> None:
        session = self._session
        if session.mismatch == "profiles":
            session.adapt()
        session.register(self._source.named(), step, "must", rewind)

    def _rewind_as_asked(self, facts: Facts, step: int) -> None:
        try:
            self._roll_back(step, facts.rewind)
        except NoVersionError:
            if facts.rewind != "back":
                raise
            self._roll_back(min(facts.current.versions | {facts.current.step}), "aside")

    def _bring_back(self, run: str | None) -> bool:
        session = self._session
        try:
            session.bring_back(run)
        except Error as error:
            command = f"emactl rollback {session.name} --aside" + (f" --run {run}" if run else "")
            warn(f"'{session.name}': this checkpoint is of an archived run, which cannot be restored now: {error}. Try `{command}`", ResumeWarning)
            return False
        finally:
            self._rejoin()
        return True

    def _rejoin(self) -> None:
        self._is_created = self.is_fresh = False
        self._session.join("auto", 0)

    def _reseed(self, profiles: Mapping[str, Tensors]) -> None:
        """Replaces the values of profiles, and keeps their counts."""
        session = self._session
        self._pusher.drain(None)
        session.registered().flush_quietly()
        for profile, values in profiles.items():
            with session.client.view(session.name, profile, tensors=[], part=True) as view:
                step, counter = view.step, (view.updates, float(view.image_metadata.get("emad.calls", 0)))
            session.seed({profile: _seed_of(values, counter, step, None)}, step)
        self.generation += 1

    def _take_new_name(self) -> None:
        session, before, state = self._session, self._session.name, self._supplied.state
        free = session.topology.together(lambda: names.free_name(session.client, before), "find a free name")
        session.name = self._source.name = session.topology.gather(free)[0]
        if session.topology.is_first:
            warn(f"another EMA in this process has taken the name '{before}', so this one continues as '{session.name}'", UsageWarning)
        facts = Facts("use", Run(0))
        self.is_fresh, session.mismatch = False, "none"
        self._carry_out(facts, Decision(Action.START_NEW, Reason.NO_RUN, (state and state.updates) or 0), state, self._source.named())
        self._supplied = _Supplied()

    def _tell(self, facts: Facts, decision: Decision, runs: Runs) -> None:
        is_own = self._supplied.state is not None and self._supplied.state.is_own
        if not is_own and (self._session.topology.plan is None or self._session.topology.is_first):
            reasons.tell(self._session.name, facts, decision, runs.is_archiving)

    def _note_ids(self, is_new: bool) -> None:
        session = self._session
        run = session.registered().run
        origin = run if is_new else (session.topology.together(session.history, "ask the daemon about the run").get("run") or {}).get("origin")
        told = session.topology.gather((run, origin))
        self.ids = tuple(sorted({run for run, _ in told if run})), tuple(sorted({origin for _, origin in told if origin}))

    def _step_of(self, state: Incoming, updates: int | None) -> int | None:
        if state.header is not None:
            return state.header.step
        return None if updates is None else self._pusher.step_of(updates)

    def _uncounted(self, is_resumed: bool) -> int:
        trainer = self._session.trainer
        return trainer.last_step - trainer.updates if is_resumed and trainer is not None and trainer.resumed else 0

    def _optimizers(self) -> list[Any]:
        return [optimizer for reference in self._session.optimizers if (optimizer := reference()) is not None]

    def _compared(self, weights: Tensors) -> Tensors | None:
        return None if self._has_own_function else weights

    def _present_weights(self) -> Tensors:
        """With the constructor's buffers, unless a checkpoint has been loaded since."""
        weights, supplied = self._source.named(), self._supplied
        return {**weights, **supplied.buffers} if supplied.buffers and self._marks() == supplied.marks else weights

    def _marks(self) -> list[Any]:
        """They change when somebody writes into the parameters, as loading a checkpoint does."""
        buffers, plan = {place.name for place in self._source.places if place.is_buffer}, self._session.topology.plan
        weights = {name: value for name, value in self._source.named().items() if name not in buffers and (plan is None or name not in plan.further)}
        return [(box.data_ptr(), 0 if box.is_inference() else box._version) for box in boxes_in(weights) if any(box.stride()) or not box.dim()]


def _seed_of(values: Tensors, counter: Sequence[float] | None, step: int, calls: float | None) -> Seed:
    if counter is None:
        return Seed(values, step, calls)
    return Seed(values, int(counter[0]), None if counter[1] == counter[0] else counter[1])

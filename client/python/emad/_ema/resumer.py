"""Takes what a script supplies, has decision.py decide, and carries the decision out.

Whether a collective is made depends only on what is the same on all ranks: the options, the phase, the job's combined
observation and the decision. outlook.py has the two exceptions, which keep a new run free of collectives.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

from .._base.interrupts import finish
from .._errors import ArgumentError, Error, ManifestError, NoVersionError
from .._models.replaced import warn_if_kept
from .._warn import Deferred, ResumeWarning, UsageWarning, warn
from . import inquiry, outlook, reasons, seeding
from .beginning import Beginning
from .decision import (
    Action,
    Decision,
    Facts,
    Occasion,
    Reason,
    Run,
    decide,
    is_provisional,
    is_refuted,
    needs_check,
    starts_from_constructor,
)
from .facts import Runs, resemblance_votes, survey
from .inquiry import Supplied
from .observation import Observation
from .pusher import Pusher
from .reader import Consume, Reader, Version
from .record import Phase, Record
from .resume import names
from .session import Seed, Session
from .source import Tensors
from .state import Count, Incoming
from .undo import Undo, can_serve

_log = logging.getLogger("emad")


class Peeked(NamedTuple):
    """What was decided for a read. It holds until the script changes the weights or the optimizer."""

    marks: object
    starts_new: bool


@dataclass(frozen=True)
class _Assumed:
    """A loaded state has been given to a run without proof. The first update checks that by the weights."""

    facts: Facts
    run: str
    """The id of the run that the name had before."""


class Resumer:
    """The life cycle of the process that pushes."""

    def __init__(
        self,
        session: Session,
        pusher: Pusher,
        reader: Reader,
        *,
        has_own_function: bool = False,
        is_callback: bool = False,
    ) -> None:
        self._session, self._pusher, self._reader, self._source = session, pusher, reader, session.source
        options, is_sharded = session.options, session.topology.plan is not None
        self._script = Facts(
            "construction",
            Run(0),
            rewind=options.rewind,
            updates=options.updates,
            is_callback=is_callback,
            is_sharded=is_sharded,
            has_own_function=has_own_function,
        )
        is_asked = options.resume is not None or options.rewind != "refuse" or options.updates > 0
        self._outlook = outlook.Outlook(is_asked=is_asked, is_sharded=is_sharded)
        self._is_created = self._is_shard_lost = False
        self._supplied = Supplied(Beginning(session))
        self._peeked: Peeked | None = None
        # The run's, which a job that has loaded a state changes only with its first update.
        self._kept_profiles: dict[str, str] | None = None
        self.read_warning = Deferred()  # because a read may be the first half of a load
        self.assumed: _Assumed | None = None
        self.undo = Undo(session)

    @property
    def _record(self) -> Record:
        return self._session.record

    def open(self) -> None:
        """Registers for the run as it is. A collective."""
        session, options = self._session, self._session.options
        self._join()
        with self.undo.holding():
            self._decide_at_construction()
        is_asked_for = options.resume in ("auto", "must", "adapt") and options.rewind == "refuse"
        fits = self._record.phase is Phase.PENDING and self._record.mismatch == "none" and not self._is_shard_lost
        if is_asked_for and fits and session.topology.has_other_nodes:
            self.settle()  # this replaces nothing, and no node then waits for the others in its first update

    def before_step(self, optimizers: Sequence[Any]) -> None:
        """Called before an optimizer changes the weights, while the run is not open."""

        def may_start_new() -> bool:
            return self._record.phase is Phase.FRESH or self.start_if_new() is not None

        if self._record.is_undecided or self._supplied.state is None:
            if self.read_warning and not self._supplied.beginning.has_stepped:
                self._commit_values()  # the shadow model has the stored run's values, which a training may not get
            self._supplied.beginning.before_step(optimizers, may_start_new)

    def before_update(self) -> bool:
        """Returns whether the update can be pushed. A failure is a warning, and the next update tries again."""
        self._supplied.is_updated = True
        try:
            if self._record.phase is Phase.DISPLACED:
                self.take_new_name()
            elif self._record.phase is Phase.OPEN:
                self._check_assumed()
                if self._session.trainer is None or self._record.mismatch != "none":
                    self._reader.flush()  # after an outage the name may have another run until the trainer reconnects
                    # The last registration was interrupted, or has kept the run's profiles.
                    self._take_schedules(not self._kept_profiles)
            else:
                self.settle()
            return True
        except Exception as error:  # noqa: BLE001  # training continues
            self._pusher.fail(error, updates=self._record.count.updates + 1)
            if self._record.is_undecided:
                self._supplied.missed += 1
            return self._record.phase is Phase.OPEN and self._session.trainer is not None

    def settle(self) -> None:
        """Decides, if that is still to be done."""
        if self._record.is_undecided:
            self._resolve("use")

    def read(self, profile: str | None, consume: Consume, known: tuple[int, int] = (0, 0)) -> Version:
        """As Reader.read(), but it replaces no run: a state may be loaded next."""
        starts_new, beginning = not self._reader.is_interrupting() and self.peek(), self._supplied.beginning
        start = beginning.first_view() if starts_new and beginning.is_loaded_late() else beginning.start_view
        return self._reader.peek(profile, consume, known, starts_new, start)

    def peek_count(self) -> None:
        """Prepares a read of the count. One rank may make that alone, so with several no weights are recognized."""
        supplied = self._supplied
        if supplied.state is not None or supplied.assigned is not None or supplied.is_updated or self._outlook.is_asked:
            return
        if self._session.topology.is_alone:
            self.peek()
        elif self._peeked is None:
            self._wait(self._expected())

    def peek(self) -> bool:
        """Prepares a read that a load may follow. Returns whether it gets the first values of a new run."""
        topology = self._session.topology
        if self._supplied.state is not None:
            self.settle()
        if self._record.phase is Phase.FRESH and topology.plan is None and not topology.follows:
            self._rejoin_if_lost()
        self._supplied.beginning.forget_trial()
        if self._record.phase is Phase.FRESH:
            return self._peek_at_new_run()
        return self._record.phase is Phase.PENDING and self._peek_at_stored_run()

    def start_if_new(self) -> Tensors | None:
        """The constructor's weights, if this rank can tell by itself that a new run will replace the stored one."""
        if self._record.phase is not Phase.PENDING or self._supplied.state is not None:
            return None
        return (self._supplied.beginning.start_view or {}) if self._surely_starts_new() else None

    def note_export(self, step: int) -> None:
        """A file or a score is of this step. A rank that may be alone in asking for it has not chosen the run first."""
        is_chosen = self._outlook.is_asked and self._outlook.decision.updates
        if not step or is_chosen or self._record.phase is not Phase.PENDING or self._supplied.state is not None:
            return
        if self._peeked is not None:
            is_doubtful = self._peeked.starts_new
        else:
            expected = self._expected()
            is_doubtful = expected.is_guess or step != expected.updates
        if is_doubtful:
            warn(f"'{self._session.name}': {reasons.READ}", ResumeWarning)

    def load(self, state: Incoming) -> None:
        """Takes a loaded state. One without a count waits for the next update or read, which may bring the count."""
        self.read_warning.cancel()
        self._supplied.beginning.start = self._supplied.beginning.start_view = None  # a resume needs their memory
        if self._record.phase is Phase.DISPLACED:
            self._supplied.state = state
            self.take_new_name()
        elif state.updates is None and self._record.phase is Phase.OPEN:
            self.write(state.profiles, is_partial=False)
        elif state.updates is None:
            self._commit_values()
            self._supplied.state = state
        else:
            self._session.topology.finish(lambda: self._resolve_with(state, self._resolve))

    def write(self, profiles: Mapping[str, Tensors], is_partial: bool) -> None:
        """Takes values that the script has written into the EMA. is_partial: into some of its tensors."""
        if not is_partial:
            self.read_warning.cancel()
        if self._record.is_undecided:
            is_of_stored = is_partial and not (self._peeked and self._peeked.starts_new)
            self._supplied.is_edited = self._record.phase is Phase.FRESH or is_of_stored
            if not self._supplied.is_edited or self._supplied.assigned is not None:
                before = self._supplied.state
                self._supplied.state = Incoming({**(before.profiles if before else {}), **profiles})
                return
            self.settle()
        self.undo.cancel()
        self._session.topology.finish(lambda: self._reseed(profiles))

    def assign(self, updates: int) -> None:
        """Takes a count that the script has assigned."""

        def note() -> None:
            self._supplied.assigned = updates
            self._session.commit(count=Count(updates))

        if self._record.is_undecided:
            finish(note)
        elif updates != self._record.count.updates or self._record.mismatch == "profiles":
            self.load(Incoming(self._reader.incoming().profiles, updates, is_own=True))

    def adapt(self) -> None:
        """Gives an open run the script's schedule from the next update on."""
        if self._record.phase is Phase.OPEN and self._record.mismatch == "profiles" and not self._kept_profiles:
            self._reader.flush()
            self._session.topology.finish(self._session.reschedule)
            self._pusher.prepare()

    def restart_schedule(self, values: Tensors, count: int) -> None:
        """Continues the main profile's schedule from another count, at the same step."""
        before = self._record.count
        if not self._session.topology.follows:
            self._session.seed({self._session.options.profile: Seed(values, count)}, before.updates)
        self._commit_values(count=before._replace(uncounted=before.updates - count))

    def displace(self, state: Incoming | None) -> None:
        """Keeps the EMA, if it has values of its own, because another one of this process has taken the name."""
        self._supplied = replace(self._supplied, state=state or self._supplied.state)
        self._session.commit(phase=Phase.DISPLACED)
        self.undo.hand_over()

    def undo_displace(self, phase: Phase) -> None:
        self._session.commit(phase=phase)
        if phase is not Phase.PENDING:
            self._supplied.state = None

    def reclaim(self, state: Incoming | None) -> None:
        """Takes the registration back from a constructor that has failed. state: the EMA, if the run has changed."""
        session, run = self._session, self._session.registered().run
        session.join("auto", 0)
        is_same = self._record.mismatch == "none" and session.registered().run == run
        if not all(session.topology.gather(is_same)):
            self._is_created = False
            if state is not None:
                self._resolve_with(state, self._resolve_silently)
        self._pusher.prepare()

    def take_new_name(self) -> None:
        session, before, supplied = self._session, self._session.name, self._supplied
        free = session.topology.together(lambda: names.free_name(session.client, before, session), "find a free name")
        name = session.topology.gather(free)[0]
        if session.topology.is_first:
            text = f"another EMA in this process has taken the name '{before}', so this one continues as '{name}'"
            warn(text, UsageWarning)
        decision = Decision(Action.START_NEW, Reason.NO_RUN, (supplied.state and supplied.state.updates) or 0)

        def start() -> None:
            session.commit(name=name, mismatch="none")
            self._carry_out(Facts("use", Run(0)), decision, supplied.state, supplied.beginning.first_weights())
            self._forget_supplied()

        session.topology.finish(start)

    def _check_assumed(self) -> None:
        """If the weights refute the run that a state was given to, loads the state again, now beside those weights."""
        while (assumed := self.assumed) is not None:
            self.assumed, supplied = None, self._supplied
            runs = survey(self._session, supplied.beginning.first_weights(), None, None)
            if is_refuted(assumed.facts, runs.current, runs.archived):
                loaded = self._reader.incoming()
                supplied.state = Incoming(loaded.profiles, loaded.updates)
                supplied.is_final = not assumed.facts.may_load_weights
                self._session.commit(phase=Phase.PENDING)
                self._bring_back(assumed.run)
                self._resolve_silently("use")
            if self.assumed is not None:
                self._supplied.beginning = supplied.beginning
            else:
                self._forget_supplied()

    def _resolve_with(self, state: Incoming, resolve: Callable[[Occasion], Decision]) -> None:
        before = self._supplied
        try:
            self._supplied = replace(before, state=state, assigned=None)
            resolve("use")
        except BaseException:
            if self._supplied.state is state:
                self._supplied = before
            raise

    def _forget_supplied(self) -> None:
        self._supplied, self.assumed = Supplied(Beginning(self._session)), None

    def _peek_at_new_run(self) -> bool:
        """Whether the run that the constructor has created will start from weights that were loaded since."""
        topology, mine = self._session.topology, self._supplied.observe()
        if topology.plan is None or not (topology.has_other_nodes or topology.plan.has_ranges):
            return mine.is_loaded_late  # this rank may be reading alone
        if not outlook.talks_to_read(self._outlook, mine):
            return False
        return inquiry.exchange(self._session, mine).is_loaded_late

    def _peek_at_stored_run(self) -> bool:
        peeked, marks = self._peeked, self._supplied.beginning.marks()
        is_stale = any(self._session.topology.gather(peeked is None or peeked.marks != marks))
        if is_stale or peeked is None:
            peeked = Peeked(marks, self._resolve("peek").action is Action.WAIT_NEW)
            self._commit_values()
            self._peeked = peeked
        return peeked.starts_new

    def _surely_starts_new(self) -> bool:
        if self._peeked is not None:
            return self._peeked.starts_new
        return outlook.is_sure(self._outlook, self._supplied.observe()) and self._expected().action is Action.WAIT_NEW

    def _expected(self) -> Decision:
        self._supplied.beginning.forget_trial()
        mine, resembles = self._supplied.observe(), True
        if outlook.compares_weights(self._outlook, mine):
            resembles = resemblance_votes(self._session, self._source.named()) > 0
        return outlook.expect(self._outlook, mine, resembles)

    def _wait(self, decision: Decision) -> None:
        is_resumed = decision.action is Action.WAIT and decision.updates > 0
        self._session.commit(count=Count(decision.updates, uncounted=self._uncounted(is_resumed)))
        if decision.is_guess and self._session.topology.is_first:
            self.read_warning.defer(f"'{self._session.name}': {reasons.READ}", ResumeWarning)

    def _commit_values(self, **changes: Any) -> None:
        """Commits a change that goes with other values of the EMA."""
        self._session.commit(generation=self._record.generation + 1, **changes)

    def _join(self) -> None:
        session, options, topology = self._session, self._session.options, self._session.topology
        replaces = options.resume in ("never", "anew")
        try:
            if not session.is_unnamed and not replaces:
                latest = options.updates if options.rewind == "back" else None
                self._is_shard_lost = topology.take_over(session.client, session.name, options.resume or "auto", latest)
            if session.is_unnamed or (replaces and topology.has_other_nodes):
                session.commit(mismatch="tensors")
            elif not self._is_shard_lost:
                session.join(options.resume if options.resume in ("must", "adapt") else "auto", options.updates)
        except ManifestError as refusal:
            session.commit(mismatch="layout", refusal=refusal)
        except Error:
            if not replaces:
                raise
            session.commit(mismatch="tensors")  # a run that cannot be joined, such as a damaged one, can be replaced

    def _decide_at_construction(self) -> None:
        session = self._session
        job = inquiry.exchange(session, inquiry.observe_registration(session, self._supplied.beginning))
        runs = inquiry.runs_at_construction(session, job, self._outlook.is_asked)
        decision = decide(self._facts("construction", job, runs))
        self._is_created = job.is_created
        self._outlook = replace(
            self._outlook, decision=decision, stored_step=runs.current.step, all_see_loads=job.sees_loads
        )
        if decision.action is Action.REFUSE:
            assert self._record.refusal is not None
            raise self._record.refusal
        if decision.action in (Action.ADAPT, Action.START_NEW) and not session.is_unnamed:
            self.undo.begin(is_provisional=True)
        if decision.action is Action.ADAPT:
            session.adapt(keeps_profiles=True)
            session.join("must", 0)
            self._decide_at_construction()
            return
        if decision.action is Action.START_NEW:
            session.start_new(self._source.named(), decision.updates, {})
            self._is_created = True
        is_resumed = decision.updates > 0 and not self._is_created
        session.commit(count=Count(decision.updates, uncounted=self._uncounted(is_resumed)))
        if self._is_created and not job.has_archive:
            session.commit(phase=Phase.FRESH, ids=self._ids(is_new=True))
        self._note_construction()

    def _note_construction(self) -> None:
        is_joined = self._session.options.resume in ("auto", "must", "adapt")
        is_continued = is_joined and self._outlook.decision.action is Action.WAIT
        self._supplied.beginning.note_construction(copies=self._record.phase is Phase.PENDING and not is_continued)

    def _observe_job(self) -> Observation:
        mine = self._supplied.observe()
        is_new_name = self._record.phase is Phase.FRESH and self._supplied.state is None
        if is_new_name and not outlook.talks_to_start(self._outlook, mine):
            return replace(mine, is_loaded_late=False)
        return inquiry.exchange(self._session, mine)

    def _facts(self, occasion: Occasion, job: Observation, runs: Runs) -> Facts:
        return replace(
            inquiry.with_job(self._script, self._session, self._supplied, job),
            occasion=occasion,
            current=runs.current,
            archived=runs.archived,
            mismatch=self._record.mismatch,
            every=self._pusher.every.value,
            are_weights_rounded=runs.are_weights_rounded,
            is_shard_lost=self._is_shard_lost,
        )

    def _inquire(self, occasion: Occasion, job: Observation, state: Incoming | None) -> tuple[Facts, Runs, Tensors]:
        """A collective: the facts as they are now, the runs in them, and the weights with which training begins."""
        weights, runs = inquiry.find_runs(self._session, self._supplied.beginning, job, state)
        is_created = self._record.phase is Phase.FRESH or (self._is_created and self._record.is_undecided)
        facts = self._facts(occasion, job, replace(runs, current=replace(runs.current, is_created=is_created)))
        if state is not None:
            loaded = inquiry.loaded_of(self._session, state, self._step_of(state, state.updates), weights)
            facts = replace(facts, loaded=loaded)
        return facts, runs, weights

    def _resolve(self, occasion: Occasion) -> Decision:
        """Decides what the script has called for. Under DDP the replicas are told."""
        return self._resolve_silently(occasion)

    def _resolve_silently(self, occasion: Occasion) -> Decision:
        supplied, state = self._supplied, self._supplied.state
        if state is not None and state.updates is None and supplied.assigned is not None:
            state = replace(state, updates=supplied.assigned)
        if state is not None and state.header is not None:
            self._pusher.every.load(state.header.every)
        with self.undo.holding():
            self._rejoin_if_lost()
            supplied.beginning.forget_trial()
            return self._decide_until_done(occasion, self._observe_job(), state)

    def _decide_until_done(self, occasion: Occasion, job: Observation, state: Incoming | None) -> Decision:
        """Some actions only prepare the name for the next decision."""
        session, beginning = self._session, self._supplied.beginning
        may_bring_back, rollback = True, None
        while True:
            facts, runs, weights = self._inquire(occasion, job, state)
            facts = facts if may_bring_back else replace(facts, archived=())
            decision = decide(facts)
            if decision.action in (Action.WAIT, Action.WAIT_NEW):
                self._wait(decision)
                return decision
            if rollback is None:
                assumed = _Assumed(facts, "" if session.trainer is None else session.trainer.run)
            self.undo.begin(is_provisional(facts, decision), is_copy=decision.action is not Action.BRING_BACK)
            if decision.action is Action.BRING_BACK:
                may_bring_back = False
                if self._bring_back(runs.ids[decision.run]):
                    self._tell(facts, decision, runs, state)
            elif decision.action is Action.ADAPT:
                self._take_layout()
            elif decision.action is Action.ROLL_BACK and state is not None:
                self._roll_back(decision.step, "aside")
                rollback = facts, decision
            elif decision.action is Action.ROLL_BACK and facts.mismatch == "profiles":
                self._take_schedules(is_new=False)  # with other profiles the daemon keeps fewer versions to go back to
            else:
                break
        self._conclude(facts, decision, state, weights)
        if needs_check(facts) and assumed.run and runs.is_archiving:
            self.assumed = assumed
            self._supplied.beginning.note_construction(copies=False)
        self._tell(*(rollback or (facts, decision)), runs, state)
        if starts_from_constructor(facts, decision) and session.topology.is_first and beginning.is_replaced():
            warn_if_kept(session.name, session.profiles().values(), decision.updates)
        return decision

    def _conclude(self, facts: Facts, decision: Decision, state: Incoming | None, weights: Tensors) -> None:
        """Opens the run, and then applies the counts that came while it was not."""
        session, supplied, generation = self._session, self._supplied, self._record.generation
        assigned = supplied.assigned if state is None and supplied.assigned != decision.updates else None

        def catch_up() -> None:
            if self._record.generation != generation:
                self._forget_supplied()
                if assigned is not None:
                    self.assign(assigned)
                if supplied.missed:
                    updates = (assigned or decision.updates) + supplied.missed
                    session.commit(count=self._record.count._replace(updates=updates))

        try:
            self._carry_out(facts, decision, state, weights)
            catch_up()
        except (KeyboardInterrupt, SystemExit):
            if session.topology.is_alone:
                catch_up()
            raise
        self._pusher.prepare()

    def _carry_out(self, facts: Facts, decision: Decision, state: Incoming | None, weights: Tensors) -> None:
        session, action = self._session, decision.action
        count, is_new = Count(decision.updates), action is Action.START_NEW or facts.current.is_created
        self._kept_profiles = None
        if action is not Action.START_NEW and self._record.mismatch == "profiles":
            self._settle_profiles(facts, decision, state)
        if state is not None and action is not Action.CONTINUE:
            step = self._step_of(state, decision.updates) or 0
            seeding.restore(session, state, step, action is Action.RESTORE, self._kept_profiles)
            count = count if state.header is None else state.header.count
        elif action is Action.START_NEW:
            start = weights if facts.is_loaded_late else self._supplied.beginning.start or weights
            session.start_new(start, decision.updates, {})
        elif action is Action.ROLL_BACK and decision.reason is Reason.ASKED:
            self._rewind_as_asked(facts, decision.step)
            count = Count(decision.updates or session.registered().last_step)
        elif action is Action.ROLL_BACK and decision.step != facts.current.step:
            self._roll_back(decision.step, "aside")
        elif decision.reason is Reason.UNKNOWN_WEIGHTS:  # the guess may be wrong, so a copy is archived first
            try:
                self._roll_back(facts.current.step, "archive")
            except ArgumentError:  # older daemons cannot archive a copy
                self._roll_back(facts.current.step, "aside")
        is_counted = action is Action.START_NEW and self._record.schedule.takes_updates
        if is_new and state is None and facts.assigned and not is_counted:
            # The schedules of a new run have counted nothing yet, and must continue from the assigned count.
            profiles = self._reader.incoming().profiles
            session.seed({name: Seed(values, facts.assigned) for name, values in profiles.items()}, facts.assigned)
        if not is_new and (state is None or action is Action.CONTINUE):
            count = count._replace(uncounted=self._uncounted(True))
        has_ids = self._record.phase is Phase.FRESH and action is not Action.START_NEW
        ids = self._record.ids if has_ids else self._ids(is_new)
        self._is_shard_lost = False
        self._commit_values(count=count, phase=Phase.OPEN, ids=ids)

    def _settle_profiles(self, facts: Facts, decision: Decision, state: Incoming | None) -> None:
        """The run has other profiles than the script. It keeps them for now if they can hold the loaded state."""
        session, is_new = self._session, facts.current.is_created
        if state is not None and not is_new:
            stored, loaded = session.profiles_at_daemon() or {}, state.profiles if state.header else None
            may_keep = not self.undo.is_cancelled and can_serve(stored, session.profiles(), loaded)
            if all(session.topology.gather(may_keep)):
                self._kept_profiles = stored
                return
        step = 0 if state is None else self._step_of(state, decision.updates) or 0
        if state is not None and decision.action is Action.RESTORE and step < facts.current.step:
            # This archives the later steps with their own profiles. The first releases cannot.
            lineage = state.header.lineage if state.header else None
            with contextlib.suppress(ArgumentError):
                session.register(self._source.named(), step, "must", "restore", session.profiles_at_daemon(), lineage)
        self._take_schedules(is_new)

    def _take_layout(self) -> None:
        session = self._session
        self._is_shard_lost = session.topology.take_over(session.client, session.name, "adapt", None)
        if not self._is_shard_lost:
            session.adapt()

    def _take_schedules(self, is_new: bool) -> None:
        self._session.adapt()
        self._kept_profiles = None
        if not is_new:
            text = "'%s': the run had other schedules, and continues with those of the script"
            _log.warning(text, self._session.name)

    def _roll_back(self, step: int, rewind: str) -> None:
        profiles = self._session.profiles_at_daemon() if self._record.mismatch == "profiles" else None
        self._session.register(self._source.named(), step, "must", rewind, profiles)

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
            text = f"this checkpoint is of an archived run, which cannot be restored now: {error}. Try `{command}`"
            warn(f"'{session.name}': {text}", ResumeWarning)
            return False
        finally:
            self._rejoin()
        return True

    def _rejoin_if_lost(self) -> None:
        """An earlier attempt may have failed, or been interrupted, between two registrations."""
        if self._session.trainer is None and self._record.mismatch in ("none", "profiles") and not self._is_shard_lost:
            self._rejoin()

    def _rejoin(self) -> None:
        session = self._session
        session.join("auto", 0)
        trainer = session.trainer
        is_blank = trainer is not None and trainer.last_step <= session.options.updates
        if not all(session.topology.gather(self._record.phase is Phase.FRESH and is_blank)):
            self._is_created = False
            if self._record.phase is Phase.FRESH:
                session.commit(phase=Phase.PENDING)

    def _reseed(self, profiles: Mapping[str, Tensors]) -> None:
        self._pusher.drain(None)
        seeding.reseed(self._session, profiles)
        self._commit_values()

    def _tell(self, facts: Facts, decision: Decision, runs: Runs, state: Incoming | None) -> None:
        topology, is_own = self._session.topology, state is not None and state.is_own
        if not is_own and (topology.plan is None or topology.is_first):
            has_warned = reasons.tell(self._session.name, facts, decision, runs.is_archiving)
            was_right = decision.reason is Reason.NEWEST_WEIGHTS and decision.updates == self._outlook.stored_step
            if was_right or (has_warned and decision.is_guess):
                self.read_warning.cancel()
            if decision.action is not Action.BRING_BACK:
                self.read_warning.emit()

    def _ids(self, is_new: bool) -> tuple[tuple[str, ...], tuple[str, ...]]:
        session = self._session
        run = session.registered().run
        origin: str | None = run
        if not is_new:
            history = session.topology.together(session.history, "ask the daemon about the run")
            origin = (history.get("run") or {}).get("origin")
        told = session.topology.gather((run, origin))
        return tuple(sorted({run for run, _ in told if run})), tuple(sorted({origin for _, origin in told if origin}))

    def _step_of(self, state: Incoming, updates: int | None) -> int | None:
        if state.header is not None:
            return state.header.step
        return None if updates is None else self._pusher.step_of(updates)

    def _uncounted(self, is_resumed: bool) -> int:
        trainer = self._session.trainer
        return trainer.last_step - trainer.updates if is_resumed and trainer is not None and trainer.resumed else 0

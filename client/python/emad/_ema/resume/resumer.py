"""Manages an EMA between its construction, or a load, and the next update.

The daemon stores an EMA as a "run" under a name. The "resume decision" is whether this job continues the stored run,
rolls it back or starts a new one. It normally waits for the next update, because the script may still load a
checkpoint. That update "opens" the run: the decision is applied, and the daemon starts averaging. See record.Phase.

Reading the EMA before then never changes a stored run. The read returns the values that the EMA would have if the run
were opened now: a loaded state, a copy of the stored version that matches the model's weights, the initial values of a
new run, or else the stored run as it is.
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any, NamedTuple

from ..._base.interrupts import finish
from ..._errors import Error, TimeoutError
from ..._models.replaced import warn_if_kept
from ..._ranks.parallelism import record_of
from ..._warn import Deferred, ResumeWarning, UsageWarning, warn
from ..pusher import Pusher
from ..reader import Consume, Reader, Version
from ..record import Phase, Record
from ..session import Seed, Session
from ..source import Tensors, cpu_copy
from ..state import Count, Incoming, State
from . import held, messages, names, runs
from .actions import Actions
from .decision import (
    Action,
    Decision,
    Facts,
    Occasion,
    Reason,
    Run,
    is_import,
    is_private,
    starts_from_constructor,
)
from .inquiry import Inquiry
from .script import Script
from .undo import Undo


class Peeked(NamedTuple):
    """Caches which values a read of the EMA returns while the resume decision is pending.

    It is valid until the script changes the weights or the optimizer.
    """

    marks: object
    """The value of Script.marks() when this was cached. A different value later means that the cache is stale.

    If None, the cache stays valid until the first update.
    """
    starts_new: bool
    version: tuple[Run, int] | None = None
    """The stored run and the step that the weights belong to."""
    may_be_of_run: bool = False
    """Whether a new EMA would start although the model's weights may come from a checkpoint of a stored run."""


class Resumer:
    """Collects what the script loads or assigns, gets a decision from decision.py, and has actions.py apply it."""

    def __init__(self, session: Session, pusher: Pusher, reader: Reader, **facts: bool) -> None:
        """`facts` are the fields of Facts that depend on the adapter, such as `is_callback`."""
        self._session, self._pusher, self._reader = session, pusher, reader
        self._script, self._actions = Script(session), Actions(session, pusher, reader)
        self._use = names.use_of(session.name)
        self._inquiry = Inquiry(session, pusher, self._actions, is_rerun=self._use.is_trained, **facts)
        self._peeked: Peeked | None = None
        self.held: held.Held | None = None
        """A copy of the EMA in this job's memory. If it is set, reads return it instead of the daemon's values."""
        # Warns that a read before the first update may have returned the wrong values. The warning is deferred,
        # because such a read can be harmless: `ema.ema.load_state_dict(...)` accesses the EMA only to overwrite it.
        self.read_warning = Deferred()
        self.undo = Undo(session)

    @property
    def _record(self) -> Record:
        return self._session.record

    # ---- the constructor, steps and updates ----

    def open(self) -> None:
        """Attaches to the stored run, or creates one. This is a collective: all ranks must call it."""
        session, options, actions = self._session, self._session.options, self._actions
        actions.join(options.resume if options.resume in ("must", "adapt") else "auto")
        with self.undo.holding():
            has_archive = self._inquiry.decide_at_construction(self._script)
            if self._inquiry.first.action in (Action.ADAPT, Action.START_NEW):
                self.undo.begin(is_provisional=not session.is_unnamed)
            if self._inquiry.first.action is Action.ADAPT:
                session.adapt(keeps_profiles=True)
                session.join("must", 0)
                has_archive = self._inquiry.decide_at_construction(self._script)
            actions.begin(self._inquiry.first, has_archive)
        self._watch_script()
        is_asked_for = options.resume in ("auto", "must", "adapt") and options.rewind == "refuse"
        fits = self._record.mismatch == "none" and actions.shards is None
        may_resolve_now = is_asked_for and fits and self._record.phase is Phase.PENDING
        if may_resolve_now and session.topology.has_other_nodes:
            # Apply the resume decision now, so that the nodes need not wait for each other in their first update.
            # This is safe: the script has asked to resume and the stored run fits the model, so no run is replaced.
            self._resolve()

    def before_step(self, optimizers: Sequence[Any]) -> None:
        """Called before an optimizer changes the weights, while the run is not open."""
        if self._record.phase is not Phase.DISPLACED or self._script.state is None:
            if self.read_warning and not self._script.has_stepped:
                # The script has read the averaged module (`ema.ema`) before it was decided which run to resume, so
                # the module may have the wrong values. commit_values() makes the next read fetch them again.
                self._session.commit_values()
            is_fresh = self._record.phase is Phase.FRESH
            self._script.before_step(optimizers, lambda: is_fresh or self.start_if_new() is not None)

    def on_update(self) -> None:
        """Called at the start of an update while the run is not open."""
        self._script.is_updated = True

    def before_update(self) -> bool:
        """Opens the run if necessary, and returns whether the update can be pushed.

        A failure only warns, and the next update tries again.
        """
        self.on_update()
        try:
            # together() is a collective. Skip it in Phase.FRESH, where no earlier run exists under this name, so
            # the ranks need not agree on how to resume.
            if self._record.phase is not Phase.FRESH:
                self._session.topology.together(self._pusher.trouble.check_stall, "reach its daemon")
            if self._record.phase is not Phase.OPEN or self.held is not None:
                self._open_run()
            elif self._session.trainer is None or self._record.mismatch != "none":  # A registration was interrupted.
                # flush() reconnects if the connection to the daemon was lost. Until then, the daemon may have a
                # different run under this name, and adapt() would modify that run instead of this job's.
                self._reader.flush()
                self._session.adapt()
            return True
        except Exception as error:  # noqa: BLE001  # No failure of the EMA may stop training.
            self.announce(has_failed=True)
            self._pusher.fail(error, updates=self._record.count.updates + 1)
            if self._record.phase not in (Phase.OPEN, Phase.DISPLACED):
                self._script.missed += 1
            return self._record.phase is Phase.OPEN and self._session.trainer is not None

    def keep_changes(self, is_update: bool = False) -> None:
        """Makes the job's changes to the stored run permanent. Otherwise the daemon undoes them when the job ends.

        Called when the job first updates the EMA, edits its values, or records an evaluation score for it.
        """
        self._use.is_trained |= is_update
        self.undo.cancel(is_update)

    def settle(self, cause: str) -> None:
        """Opens the run without waiting for an update. `cause` is "edited" or "scored", and is used in a warning."""
        self.keep_changes()
        if self._record.phase is not Phase.OPEN:
            # With a `cause`, the user is warned if a mere edit or score rolls back or replaces the stored run. Omit it
            # if the job is training. That includes Lightning and Transformers, which validate right after a resume.
            is_training = self._script.is_updated or self._inquiry.opening.is_callback
            self._open_run("" if is_training else cause)

    def before_score(self) -> None:
        """Opens the run before an evaluation score is recorded, so that the score goes to the run that was evaluated.

        A script that has no optimizer and evaluates the stored run as it is does not need to open the run.
        """
        is_chosen = self.peek() or (self._peeked is not None and self._peeked.version is not None)
        phase = self._record.phase
        is_training = phase is Phase.PENDING and self._session.has_optimizer
        must_open = is_chosen or is_training or phase in (Phase.LOADED, Phase.DISPLACED)
        if must_open:
            self.settle("scored")

    def show(self) -> None:
        """Sends a state that the script has loaded to the daemon, so that other processes can read it.

        The daemon restores the previous run if the job ends without updating, editing or scoring the EMA.
        """
        session, plan = self._session, self._session.topology.plan
        is_loaded = session.is_open and (self.held is not None or self._script.state is not None)
        is_unpublished = is_loaded and self._record.phase not in (Phase.OPEN, Phase.DISPLACED)
        if not is_unpublished or self._reader.is_interrupting():
            return
        try:
            if plan is not None:
                plan.await_all("flush()", self._record.count.updates, session.client.timeout, is_renewed=False)
        except TimeoutError:
            warn(f"'{session.name}': {messages.FLUSHED_ALONE}", UsageWarning)
        else:
            self._open_run(is_provisional=True)

    def announce(self, has_failed: bool = False) -> None:
        """Under DDP, sends the EMA's current status to the other replicas. Does nothing in this base class.

        `has_failed` tells them that rank 0 could not prepare the current update.
        """

    def end_loads(self) -> None:
        """Called in every update. Under DDP, all replicas then read the same EMA again, whatever each has loaded."""

    # ---- reads ----

    def read(self, profile: str | None, consume: Consume, known: tuple[int, int] = (0, 0)) -> Version:
        """Like Reader.read(), but returns the loaded state or initial values if the run is not open yet."""
        starts_new = self.prepare_read()
        if self.held is None:
            return self._reader.peek(profile, consume, known, starts_new, self.start(starts_new))
        return self.held.read(self._session, profile, consume, known)

    def state(self, with_values: bool) -> State:
        """Like Reader.state(), but returns the loaded state or initial values if the run is not open yet."""
        self.prepare_read()
        if self.held is None:
            state = self._reader.state(self.read, with_values)
        else:
            state = self.held.as_state(self._session, self._pusher.every.chosen, with_values)
        return replace(state, placement=record_of(self._session.source.placement))

    def prepare_read(self, occasion: Occasion = "peek") -> bool:
        """Chooses which values the next read of the EMA returns, and sets `self.held` if they are an in-memory copy.

        Returns True if a new run would start, in which case the read returns that run's initial weights.
        """
        if self._reader.is_interrupting():
            return False
        if not self._session.is_open:  # A closed EMA makes no further decisions.
            if self.held is None and self._script.state is not None:
                self._hold_closed(self._script.state)
            return self.held is None and self.start_if_new() is not None
        if self._record.phase is Phase.DISPLACED and self.held is None:
            self._hold_displaced()
        starts_new = self.peek(occasion)
        version = None if self._peeked is None else self._peeked.version
        if self.held is None and version is not None:
            if self._record.mismatch == "layout" and self._actions.shards and version[0].model is None:
                self._serve(held.of_shards(self._session, self._actions.latest))
            else:
                self._serve(held.of_version(self._session, *version))
        elif self.held is not None and not self.held.is_complete:
            self._complete(self.held)
        if self.held is not None:
            self.give_back()
        elif starts_new:
            self.warn_if_raw()
        return starts_new

    def warn_if_raw(self) -> None:
        """Warns if a read returns the model's unaveraged weights although the user may expect the stored EMA.

        The warning is deferred, and is canceled if the script goes on to load a state.
        """
        is_waiting = self._record.phase is Phase.PENDING and not self._script.has_stepped
        if not (is_waiting and self._session.topology.is_first):
            return
        if (self._peeked or self._inquiry.expected(self._script)).may_be_of_run:
            self.read_warning.defer(f"'{self._session.name}': {messages.RAW}", ResumeWarning)

    def peek(self, occasion: Occasion = "peek") -> bool:
        """Chooses which values a read of the EMA would return, without fetching them from the daemon.

        Returns True if a new run would start, as prepare_read() does.
        """
        topology, script = self._session.topology, self._script
        if script.state is not None and self._record.is_undecided:
            self._take(script.state)
        may_rejoin_alone = topology.plan is None and not topology.follows
        if self._record.phase is Phase.FRESH and may_rejoin_alone:
            self._actions.rejoin_if_lost()
        if self._record.phase is Phase.FRESH:
            return self._inquiry.is_loaded_late(self._script)
        return self._record.phase is Phase.PENDING and self._peek_at_stored_run(occasion)

    def peek_count(self) -> None:
        """Sets the update count to that of the step from which the job would resume. Call it before the count is read.

        A single-process job finds that step by comparing its weights with the stored run. With several ranks, the
        comparison is a collective and would hang if only one rank reads the count, so the step is predicted instead.
        """
        script, opening = self._script, self._inquiry.opening
        has_own_count = script.state is not None or script.assigned is not None or script.is_updated or opening.is_asked
        if has_own_count:
            return
        if self._session.topology.is_alone:
            self.peek()
        elif self._peeked is None:
            self._wait(opening, self._inquiry.expected(script))

    def start(self, starts_new: bool = True) -> Tensors | None:
        """Returns the initial values of a new run, or None if they are the model's current weights."""
        script = self._script
        return script.first_view() if starts_new and script.is_loaded_late() else script.start_view

    def start_if_new(self) -> Tensors | None:
        """Returns the initial values of a new run, if this rank can tell without a collective that one will start.

        Returns {} if the initial values are the model's current weights, and None if a new run is not certain.
        """
        if self._record.phase is not Phase.PENDING or self._script.state is not None:
            return None
        return (self.start() or {}) if self._surely_starts_new() else None

    def warn_if_stored_run(self, step: int) -> None:
        """Warns if the EMA that is being saved or scored at `step` may be a stored run that this job will not resume.

        This can happen when one rank saves or scores on its own, before the ranks have decided together how to resume.
        """
        is_chosen = self._inquiry.opening.is_asked and self._inquiry.first.updates
        needs_no_warning = (
            not step or is_chosen or self._record.phase is not Phase.PENDING or self._script.state is not None
        )
        if needs_no_warning:
            return
        if self._peeked is not None:
            is_doubtful = self._peeked.starts_new
        else:
            expected = self._inquiry.expected(self._script)
            is_doubtful = expected.is_guess or step != expected.updates
        if is_doubtful:
            warn(f"'{self._session.name}': {messages.READ}", ResumeWarning)

    def give_back(self) -> None:
        """Unregisters from the daemon, so that another job can train under the run's name.

        Called when the script reads an in-memory copy of the EMA. If the job has made no update yet, it may be an
        evaluation script, which should not block the name.
        """
        session = self._session
        is_waiting = self._record.phase in (Phase.PENDING, Phase.LOADED) and not session.has_updated.is_set()
        may_release = is_waiting and self._has_run() and not (session.is_unnamed or self._reader.is_interrupting())
        if may_release:
            self._leave_name()

    # ---- loads and edits ----

    def load(self, state: Incoming) -> None:
        """Takes a state that the script has loaded into the EMA.

        Before the resume decision, a state without an update count is only set aside, because the script may assign
        the count next, as in `ema.updates = checkpoint["updates"]`.
        """
        script, phase = self._script, self._record.phase
        self.read_warning.cancel()
        may_reuse_memory = self._session.topology.is_alone and not (script.has_stepped or state.is_copy)
        spare = script.start if may_reuse_memory else None
        # The loaded state supersedes the copy of the initial weights. Free that copy, as loading needs the memory.
        script.start = script.start_view = None
        if spare is not None:
            state, spare = held.copied_into(spare, state), None
        if phase is Phase.DISPLACED:
            script.state, self.held = state, None
            self.take_new_name()
            return
        self._take_name_again()
        if state.updates is not None:
            self._take(state)
        elif self._record.is_undecided:
            copies = (one if state.is_copy else cpu_copy(one) for one in state.profiles.values())
            self._await_count(dict(zip(state.profiles, copies)))
        else:
            self._replace_values(state)

    def write(self, profiles: Mapping[str, Tensors], is_partial: bool) -> None:
        """Accepts a copy of the values that the script has written into the EMA.

        `is_partial` means that only some tensors were written. Writing all of them before training counts as loading a
        checkpoint.
        """
        script = self._script
        if not self._session.is_open:
            before = self._closed_state()
            self._hold_closed(replace(before, profiles={**before.profiles, **profiles}, is_copy=True))
            return
        if not is_partial:
            self.read_warning.cancel()
        is_load = not (is_partial or self._session.has_updated.is_set())
        if self._record.is_undecided:
            has_read_run = not (self._peeked and self._peeked.starts_new)
            is_edit = self._record.phase is Phase.FRESH or (is_partial and has_read_run)
            script.is_edited = is_edit and self.held is None
            if not is_edit or script.assigned is not None:
                self._await_count({**(script.state.profiles if script.state else {}), **profiles})
                return
        elif self._record.phase is Phase.LOADED and is_load:
            self._replace_values(Incoming(profiles, is_copy=True))
            return
        session = self._session
        starts_late = self._record.phase is Phase.FRESH and session.options.updates > 0
        if starts_late and not self._inquiry.observe_job(script).is_loaded_late:
            # The other profiles have the weights from before the script's loads, and no warm-up to forget them in.
            profiles = dict.fromkeys(session.profiles(rules=()), profiles[session.options.profile])
        self.settle("edited")
        session.topology.finish(lambda: self._actions.reseed(profiles))

    def assign(self, updates: int) -> None:
        """Sets the update count to a value that the script has assigned."""
        if self._record.phase is Phase.DISPLACED:
            self.take_new_name()
        script, state, is_loaded = self._script, self._script.state, self._record.phase is Phase.LOADED

        def note() -> None:
            script.assigned = updates
            if is_loaded and self.held is not None:
                script.state = state and replace(state, updates=updates, calls=None, header=None)
                self.held = self.held.at(updates, self._pusher.step_of(updates))
            self._session.commit(count=Count(updates))

        if self._record.is_undecided and self._session.topology.plan is None:
            self._take_name_again()
        is_deferred = self._record.is_undecided or (is_loaded and (state is None or updates != state.updates))
        changes_run = updates != self._record.count.updates or self._record.mismatch == "profiles"
        if is_deferred:
            finish(note)
        elif not is_loaded and changes_run:
            self.load(Incoming(self._own_values(), updates, is_own=True, is_copy=True))

    def load_closed(self, state: Incoming) -> None:
        """Loads a state, or only a count, into an EMA that has been closed."""
        if not state.profiles:
            state = replace(self._closed_state(), updates=state.updates, calls=None, header=None)
        self._hold_closed(state)

    def adapt(self) -> None:
        """Sends a changed schedule to the daemon if the run is open. It applies from the next update on."""
        if self._record.phase is Phase.OPEN and self._record.mismatch == "profiles":
            self._reader.flush()
            self._session.topology.finish(self._session.reschedule)
            self._pusher.prepare()

    def restart_schedule(self, values: Tensors, count: int) -> None:
        """Sets the main profile to `values` and its schedule's position to `count`. The run's step is unchanged."""
        before = self._record.count
        if not self._session.topology.follows:
            self._session.seed({self._session.options.profile: Seed(values, count)}, before.updates)
        self._session.commit_values(count=before._replace(uncounted=before.updates - count))

    # ---- the name ----

    def displace(self, state: Incoming | None) -> None:
        """Called when another EMA in this process has taken the name.

        `state` has this EMA's values, if the run had any.
        """
        self.undo.hand_over()
        if self.held is not None:
            self._session.leave_name()
        else:
            self._script.state = state or self._script.state
            self._session.commit(phase=Phase.DISPLACED)

    def _hold_displaced(self) -> None:
        """Makes reads return the values that this EMA had when another EMA in this process took over its run name.

        If this EMA had no values yet, it starts a new run under a different name instead.
        """
        if (state := self._script.state) is None:
            self.take_new_name()
            return
        step = self._pusher.step_of(self._record.count.updates) if state.header is None else state.header.step
        self.held = held.of_state(self._session, state, step)
        self._session.commit_values()
        self.announce()

    def undo_displace(self, phase: Phase) -> None:
        self._session.commit(phase=phase)
        if phase is not Phase.PENDING:
            self._script.state = None

    def reclaim(self, state: Incoming | None) -> None:
        """Registers with the daemon again after another EMA tried to take the run's name and failed in its constructor.

        If that constructor has changed the stored run, restores `state`, which holds this EMA's earlier values.
        """
        if not self._actions.reclaim() and state is not None:
            self._resolve_with(state)
        self._pusher.prepare()

    def take_new_name(self) -> None:
        session, script, name = self._session, self._script, names.choose_another(self._session)
        state = script.state or (self.held and self.held.state)
        updates = (state and state.updates) or script.assigned or 0
        updates = updates if self.held is None else self._record.count.updates
        facts, decision = Facts("use", Run(0)), Decision(Action.START_NEW, Reason.NO_RUN, updates)

        def start() -> None:
            session.commit(name=name, mismatch="none")
            session.has_name = True
            self._actions.conclude(facts, decision, state, script.start or script.first_weights())
            self._forget()

        session.topology.finish(start)
        self.announce()

    def _leave_name(self) -> None:
        # Check the trainer too. Session.leave_name() clears has_name and then closes the trainer, so a Ctrl-C in
        # between leaves the job registered with has_name=False.
        is_registered = self._session.has_name or self._session.trainer is not None
        if is_registered and self._session.is_open:
            self._session.keep_run_open()
            self.undo.finish()
            self._session.leave_name()
            with contextlib.suppress(Error):
                names.await_leaving(self._session.client, self._session.name, self._session.topology.rank)

    def _named(self, waits: bool) -> contextlib.AbstractContextManager[bool]:
        def join() -> None:
            state = self._script.state
            # While the name was released, another job may have replaced the run. So a state that was read from the
            # daemon earlier can no longer be assumed to belong to the current run.
            self._script.state = state and replace(state, is_own=False)
            self._actions.is_created = False
            # Set has_name before registering. Otherwise, a Ctrl-C just after registering would leave it False, and
            # the next attempt would mistake this job's registration for another job's.
            self._session.has_name = True
            try:
                self._actions.join("adapt" if self._session.options.resume == "adapt" else "auto")
            except Exception:
                self._session.has_name = False
                raise

        return names.taking_again(self._session, waits, self._leave_name, join)

    def _take_name_again(self) -> None:
        """Registers under the run's name again if give_back() released it when the script read a stored version."""
        if self._peeked is not None and self._peeked.version is not None:
            with contextlib.suppress(Error), self._named(waits=False):
                self._forget_read()

    # ---- choosing the values for a read ----

    def _watch_script(self) -> None:
        is_joined = self._session.options.resume in ("auto", "must", "adapt")
        is_continued = is_joined and self._inquiry.first.action is Action.WAIT
        self._script.watch(copies=self._record.phase is Phase.PENDING and not is_continued)

    def _peek_at_stored_run(self, occasion: Occasion) -> bool:
        session, peeked = self._session, self._peeked
        if peeked is not None and peeked.marks is None:
            return False
        self._script.forget_trial()
        marks = self._script.marks()
        is_stale = any(session.topology.gather("who has loaded weights", peeked is None or peeked.marks != marks))
        must_decide = is_stale or (occasion == "use" and self.held is None)
        if must_decide:
            with self._named(waits=False) as has_name:
                if has_name:
                    self._decide_for_read(occasion, marks)
                elif not self._script.has_stepped:
                    warn(f"'{session.name}': {messages.NOT_COMPARED}", ResumeWarning)
        has_version = self._peeked is not None and self._peeked.version is not None
        keeps_decision = occasion == "use" and has_version
        if self._peeked is not None and keeps_decision:
            # Keep this choice until the first update. Swapping the EMA into the model overwrites the model's weights,
            # which would otherwise look like a checkpoint load and trigger a new decision.
            self._peeked = self._peeked._replace(marks=None)
        return self._peeked is not None and self._peeked.starts_new

    def _decide_for_read(self, occasion: Occasion, marks: object) -> None:
        facts, decision = self._preview(occasion, None)
        is_waiting = decision.action in (Action.WAIT, Action.WAIT_NEW)
        is_deferred = is_waiting or facts.current.model is not None or is_private(facts, decision)
        if not is_deferred:
            self._resolve()
            return
        step = decision.step if decision.action is Action.ROLL_BACK else facts.current.step
        # The daemons cannot serve the run as it is if they are at different steps, or have another layout.
        needs_copy = decision.action is Action.WAIT and facts.common_step is not None
        is_copied = needs_copy or decision.action in (Action.CONTINUE, Action.ROLL_BACK)
        version = (facts.current, step) if is_copied else None
        if version is not None:
            self._script.earlier = runs.fingerprint_of(self._session, self._script.rewritten_weights())
        self._forget_read()
        # _wait() sets the EMA's update count. Call it before caching the decision in `_peeked`. Otherwise, a Ctrl-C
        # in between would leave a cached decision, and later reads would reuse it with the old count.
        self._wait(facts, decision)
        starts_new = decision.action in (Action.WAIT_NEW, Action.START_NEW)
        self._peeked = Peeked(marks, starts_new, version, decision.may_be_of_run)
        self.announce()

    def _preview(self, occasion: Occasion, state: Incoming | None) -> tuple[Facts, Decision]:
        """Returns the facts and the decision that opening the run would lead to. All ranks must call it."""
        self._actions.rejoin_if_lost()
        facts = self._inquiry.facts(occasion, self._script, self._inquiry.observe_job(self._script), state)[0]
        decision = self._inquiry.decide(facts)
        # ADAPT means that the stored run has other dtypes or another sharding than the model. The two cannot be
        # compared like that, so convert the run and decide again. For an unsharded model, open() has already done so.
        if decision.action is Action.ADAPT and self._session.has_name:
            with self.undo.holding():
                self.undo.begin(is_provisional=True)
                self._actions.prepare(facts, decision)
            return self._preview(occasion, state)
        if decision.action is Action.BRING_BACK:
            facts = replace(runs.as_if_restored(self._session, facts, decision.run), occasion="use")
        return facts, self._inquiry.decide(facts)

    def _wait(self, facts: Facts, decision: Decision) -> None:
        is_resumed = decision.action not in (Action.WAIT_NEW, Action.START_NEW) and decision.updates > 0
        self._session.commit(count=Count(decision.updates, uncounted=self._actions.uncounted() if is_resumed else 0))
        is_warned = is_resumed and self._session.topology.is_first
        if is_warned and (text := messages.of_read(facts, decision)):
            self.read_warning.defer(f"'{self._session.name}': {text}", ResumeWarning)

    def _surely_starts_new(self) -> bool:
        return self._inquiry.surely_starts_new(self._script) if self._peeked is None else self._peeked.starts_new

    def _has_run(self) -> bool:
        """Whether the daemon may have a run under this name that would be overwritten by sending it a loaded state."""
        record = self._record
        stored = record.count.updates if record.phase is Phase.OPEN else self._inquiry.opening.current.step
        is_unknown = record.mismatch in ("layout", "tensors") or self._actions.shards is not None
        return record.phase is Phase.LOADED or stored > 0 or is_unknown or self.undo.is_due

    def _await_count(self, profiles: Mapping[str, Tensors]) -> None:
        self._script.state = Incoming(profiles, is_copy=True)
        self._forget_read()

    def _replace_values(self, state: Incoming) -> None:
        """Loads the values of a state that has no update count. The EMA's own update count stays unchanged."""
        before = self._script.state or replace(self._reader.incoming(), is_own=True)
        if before.is_own:
            self._take(replace(before, profiles={**before.profiles, **state.profiles}, is_copy=state.is_copy))
        else:
            self._take(replace(state, updates=before.updates))

    def _own_values(self) -> Mapping[str, Tensors]:
        return self._reader.incoming().profiles

    def _take(self, state: Incoming) -> None:
        """Keeps a loaded state in memory until the next update, so that loading alone does not overwrite a stored run.

        The state is sent to the daemon at once in two cases: there is no stored run to overwrite, or the job's first
        load imports an unrelated state that was saved under another name (see is_import()).
        """
        session, header = self._session, state.header
        takes_assigned_count = state.updates is None and self._record.is_undecided and self._script.assigned is not None
        if takes_assigned_count:
            state = replace(state, updates=self._script.assigned)
        if header is not None:
            self._pusher.every.load(header.every)
            self._pusher.limit_every()
        # Only the job's first load can count as an import, which replaces the stored run at once. Later loads may
        # come from a loop that evaluates checkpoints of other runs, and must leave the stored run alone.
        is_first = self._record.phase is Phase.PENDING and not (self._use.is_loaded or self.undo.is_due)
        may_import = is_first and session.has_name and header is not None and header.name not in ("", session.name)
        is_final = not self._has_run()
        if not is_final and all(session.topology.gather("whose state it is", may_import)):
            facts = self._inquiry.facts("use", self._script, self._inquiry.observe_job(self._script), state)[0]
            is_final = is_import(facts, self._inquiry.decide(facts))
        session.topology.finish(lambda: self._resolve_with(state) if is_final else self._hold(state))

    def _hold(self, state: Incoming) -> None:
        session, before = self._session, self._script
        before.forget_trial()
        earlier = runs.fingerprint_of(session, before.rewritten_weights())
        if state.updates is None:  # Infer the update count by matching the model's weights to a stored step.
            script, count = before, Count(self._preview("use", state)[1].updates)
        else:
            script, count = Script(session), Count(state.updates) if state.header is None else state.header.count
            script.watch(copies=False)
        mine = not session.profiles(rules=()).keys() <= state.profiles.keys(), self._inquiry.is_narrow(state)
        is_lacking, is_narrow = map(any, zip(*session.topology.gather("what the state lacks", mine)))
        step = self._pusher.step_of(count.updates) if state.header is None else state.header.step
        copy = held.of_state(session, state, step)._replace(is_complete=not is_narrow)
        script.state, script.earlier, script.start, script.start_view = copy.state, earlier, None, None
        self._script, self._peeked, self._use.is_loaded = script, None, True
        session.commit(count=count, phase=Phase.LOADED)
        # If the state lacks profiles or was rounded to 16 bits, the daemon may have better values. Fetching them is a
        # collective, so do it now, while all ranks are here. A later read may happen on one rank only.
        completes_now = is_lacking or (is_narrow and not session.topology.is_alone)
        if completes_now:
            self._complete(copy)
        else:
            self._serve(copy)

    def _complete(self, copy: held.Held) -> None:
        session, script = self._session, self._script
        facts, decision = self._preview("use", script.state)
        if decision.action in (Action.CONTINUE, Action.ROLL_BACK, Action.RESTORE) and not facts.replaces:
            copy = copy.completed(session, facts.current)
        self._serve(copy._replace(is_complete=True))
        if lacking := [name for name in session.profiles(rules=()) if copy.step and name not in copy.views]:
            script.missing_profiles_warning.take()
            self._warn_lacking(facts, decision, lacking)

    def _serve(self, copy: held.Held | None) -> None:
        self.held = copy
        self._session.commit_values()
        if copy is None or not copy.is_within_reach(self._session, self._record.phase is Phase.LOADED):
            # There is no in-memory copy that all ranks can read, for example because some are on other hosts. Open
            # the run, so that they can read the values from the daemon.
            self._open_run(is_provisional=True)
        else:
            self.announce()

    def _hold_closed(self, state: Incoming) -> None:
        """Keeps a state in this process's memory only, because a closed EMA must not change any stored run."""
        count = self._record.count
        if state.updates not in (None, count.updates):
            count = Count(state.updates) if state.header is None else state.header.count
        self.held = held.of_state(self._session, state, self._pusher.step_of(count.updates))
        self._session.commit_values(count=count)

    def _closed_state(self) -> Incoming:
        if self.held is not None:
            return self.held.state
        if self._record.is_own:
            return self._reader.incoming()
        return self._script.state or Incoming({self._session.options.profile: self._session.source.named()})

    def _forget_read(self) -> None:
        self.held = self._peeked = None
        self._session.commit_values()

    def _forget(self) -> None:
        self._script, self._peeked, self.held = Script(self._session), None, None

    # ---- opening the run ----

    def _open_run(self, cause: str = "", is_provisional: bool = False) -> None:
        """Decides on the run and opens it. If `cause` is "edited" or "scored", a warning names it as the trigger."""
        phase = self._record.phase
        is_waiting = phase in (Phase.PENDING, Phase.LOADED)
        with self._named(waits=True) if is_waiting else contextlib.nullcontext(phase is Phase.FRESH) as has_name:
            if not has_name:
                self.take_new_name()
            elif phase is Phase.LOADED:
                self._session.topology.finish(lambda: self._resolve(cause, is_provisional))
            else:
                self._resolve(cause, is_provisional)

    def _resolve_with(self, state: Incoming) -> None:
        script, before = self._script, (self._script.state, self._script.assigned)
        try:
            script.state, script.assigned = state, None
            self._resolve()
        except BaseException:
            script.state, script.assigned = before
            raise

    def _resolve(self, cause: str = "", is_provisional: bool = False) -> None:
        """Decides whether to continue, roll back or replace the stored run, and applies that decision.

        Some actions are only a first step, such as restoring an archived run or converting a run's dtypes. After each
        of those, the decision is made again.
        """
        session, script, state = self._session, self._script, self._script.state
        # On a retry after Ctrl-C, the first attempt may already have opened the run.
        if self._record.phase is Phase.OPEN and state is None:
            return
        takes_assigned_count = state is not None and state.updates is None and script.assigned is not None
        if state is not None and takes_assigned_count:
            state = replace(state, updates=script.assigned)
        with self.undo.holding():
            self._actions.rejoin_if_lost()
            job, may_bring_back, rollback = self._inquiry.observe_job(script), True, None
            while True:
                facts, weights = self._inquiry.facts("use", script, job, state)
                facts = facts if may_bring_back else replace(facts, archived=())
                decision = self._inquiry.decide(facts)
                self.undo.begin(is_provisional)
                is_rollback = decision.action is Action.ROLL_BACK and (state or facts.mismatch == "profiles")
                if decision.action not in (Action.BRING_BACK, Action.ADAPT) and not is_rollback:
                    break
                may_bring_back = may_bring_back and decision.action is not Action.BRING_BACK
                if self._actions.prepare(facts, decision) and decision.action is Action.BRING_BACK:
                    self._report(facts, decision, state, cause)
                rollback = (facts, decision) if is_rollback and state else rollback
            inexact = self._conclude(facts, decision, state, weights)
        self.announce()
        self._report(*(rollback or (facts, decision)), state, cause)
        if inexact and not script.missing_profiles_warning.is_reported:
            self._warn_lacking(facts, decision, inexact)
        has_outdated_start = (
            starts_from_constructor(facts, decision) and session.topology.is_first and script.is_replaced()
        )
        if has_outdated_start:
            warn_if_kept(session.name, session.profiles().values(), decision.updates)

    def _conclude(self, facts: Facts, decision: Decision, state: Incoming | None, weights: Tensors) -> list[str]:
        """Applies the final decision, which opens the run, and then corrects the update count.

        The count is set to the value that the script has assigned, if any. It is then increased by the number of
        updates that were skipped because earlier attempts to open the run failed.
        """
        session, script, generation = self._session, self._script, self._record.generation
        assigned = script.assigned if state is None and script.assigned != decision.updates else None

        def catch_up() -> None:
            if self._record.generation != generation:
                self._forget()
                if assigned not in (None, self._record.count.updates):
                    self._resolve_with(Incoming(self._own_values(), assigned, is_own=True))
                if script.missed:
                    updates = (assigned or decision.updates) + script.missed
                    session.commit(count=self._record.count._replace(updates=updates))

        try:
            start = weights if facts.is_loaded_late else script.start or weights
            inexact = self._actions.conclude(facts, decision, state, start)
            catch_up()
        except (KeyboardInterrupt, SystemExit):
            if session.topology.is_alone:
                catch_up()
            raise
        self._pusher.prepare()
        return inexact

    def _report(self, facts: Facts, decision: Decision, state: Incoming | None, cause: str) -> None:
        topology, stored_step = self._session.topology, self._inquiry.opening.current.step
        is_reported = (state is None or not state.is_own or cause) and (topology.plan is None or topology.is_first)
        if is_reported:
            has_warned = messages.report(
                self._session.name, facts, decision, cause, lambda: self._actions.archived_run(facts)
            )
            was_right = decision.reason is Reason.NEWEST_WEIGHTS and decision.updates == stored_step
            # `read_warning` may say that a read returned the model's weights instead of the stored EMA. If the job
            # has gone on to train a new EMA, those were the right values, and the warning is unnecessary.
            is_new_training = decision.may_be_of_run and self._session.has_updated.is_set()
            is_redundant = was_right or is_new_training or (has_warned and messages.of_read(facts, decision))
            if is_redundant:
                self.read_warning.cancel()
            if decision.action is not Action.BRING_BACK:
                self.read_warning.emit()

    def _warn_lacking(self, facts: Facts, decision: Decision, profiles: list[str]) -> None:
        if self._session.topology.is_first:
            warn(f"'{self._session.name}': {messages.of_lacking(facts, decision, profiles)}", ResumeWarning)

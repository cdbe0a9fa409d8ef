"""Manages an EMA between its construction, or a load, and the next update.

The daemon stores an EMA as a "run" under a name. The "resume decision" is whether this job continues the stored run,
rolls it back or starts a new one. It normally waits for the next update, because the script may still load a
checkpoint. That update "opens" the run: the decision is applied, and the daemon starts averaging. See record.Phase.

Reading the EMA before then never changes a stored run. The read returns the values that the EMA would have if the run
were opened now: a loaded state, a copy of the stored version that matches the model's weights, the initial values of a
new run, or else the stored run as it is.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

from ..._base.interrupts import finish
from ..._errors import TimeoutError
from ..._models.optimizers import weakly
from ..._ranks.parallelism import record_of
from ..._warn import UsageWarning, warn
from ..pusher import Pusher
from ..reader import Consume, Reader, Version
from ..record import Phase, Record
from ..session import Seed, Session
from ..source import Tensors, cpu_copy
from ..state import Count, Incoming, State
from . import held, messages
from .decision import (
    Action,
    Occasion,
)
from .held import Held
from .keeper import Keeper
from .opener import Opener
from .peeker import Peeker
from .pending import Pending


class Resumer:
    """Receives the script's updates, reads, loads and edits, and passes each on according to the run's phase."""

    def __init__(self, session: Session, pusher: Pusher, reader: Reader, **facts: bool) -> None:
        """`facts` are the fields of Facts that depend on the adapter, such as `is_callback`."""
        self._session, self._pusher, self._reader = session, pusher, reader
        self._pending = pending = Pending(session)
        self._opener = opener = Opener(session, pusher, reader, pending, weakly(self.announce), **facts)
        self._peeker, self._keeper = Peeker(session, pending, opener), Keeper(session, pusher, reader, pending, opener)
        self._actions, self._inquiry = opener.actions, opener.inquiry
        self.undo, self.read_warning = opener.undo, pending.read_warning

    @property
    def held(self) -> Held | None:
        return self._pending.held

    @property
    def _record(self) -> Record:
        return self._session.record

    # ---- the constructor, steps and updates ----

    def open(self) -> None:
        """Attaches to the stored run, or creates one. This is a collective: all ranks must call it."""
        session, options, actions = self._session, self._session.options, self._actions
        actions.join(options.resume if options.resume in ("must", "adapt") else "auto")
        with self.undo.holding():
            has_archive = self._inquiry.decide_at_construction(self._pending.script)
            if self._inquiry.first.action in (Action.ADAPT, Action.START_NEW):
                self.undo.begin(is_provisional=not session.is_unnamed)
            if self._inquiry.first.action is Action.ADAPT:
                session.adapt(keeps_profiles=True)
                session.join("must", 0)
                has_archive = self._inquiry.decide_at_construction(self._pending.script)
            actions.begin(self._inquiry.first, has_archive)
        self._watch_script()
        is_asked_for = options.resume in ("auto", "must", "adapt") and options.rewind == "refuse"
        fits = self._record.mismatch == "none" and actions.shards is None
        may_resolve_now = is_asked_for and fits and self._record.phase is Phase.PENDING
        if may_resolve_now and session.topology.has_other_nodes:
            # Apply the resume decision now, so that the nodes need not wait for each other in their first update.
            # This is safe: the script has asked to resume and the stored run fits the model, so no run is replaced.
            self._opener.resolve()

    def before_step(self, optimizers: Sequence[Any]) -> None:
        """Called before an optimizer changes the weights, while the run is not open."""
        if self._record.phase is not Phase.DISPLACED or self._pending.script.state is None:
            if self.read_warning and not self._pending.script.has_stepped:
                # The script has read the averaged module (`ema.ema`) before it was decided which run to resume, so
                # the module may have the wrong values. commit_values() makes the next read fetch them again.
                self._session.commit_values()
            is_fresh = self._record.phase is Phase.FRESH
            self._pending.script.before_step(optimizers, lambda: is_fresh or self.start_if_new() is not None)

    def on_update(self) -> None:
        """Called at the start of an update while the run is not open."""
        self._pending.script.is_updated = True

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
                self._pending.script.missed += 1
            return self._record.phase is Phase.OPEN and self._session.trainer is not None

    def keep_changes(self, is_update: bool = False) -> None:
        """Makes the job's changes to the stored run permanent. Otherwise the daemon undoes them when the job ends.

        Called when the job first updates the EMA, edits its values, or records an evaluation score for it.
        """
        self._pending.use.is_trained |= is_update
        self.undo.cancel(is_update)

    def settle(self, cause: str) -> None:
        """Opens the run without waiting for an update. `cause` is "edited" or "scored", and is used in a warning."""
        self.keep_changes()
        if self._record.phase is not Phase.OPEN:
            # With a `cause`, the user is warned if a mere edit or score rolls back or replaces the stored run. Omit it
            # if the job is training. That includes Lightning and Transformers, which validate right after a resume.
            is_training = self._pending.script.is_updated or self._inquiry.opening.is_callback
            self._open_run("" if is_training else cause)

    def before_score(self) -> None:
        """Opens the run before an evaluation score is recorded, so that the score goes to the run that was evaluated.

        A script that has no optimizer and evaluates the stored run as it is does not need to open the run.
        """
        is_chosen = self.peek() or (self._pending.peeked is not None and self._pending.peeked.version is not None)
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
        is_loaded = session.is_open and (self.held is not None or self._pending.script.state is not None)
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
        self._pending.script.has_read_state = True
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
            if self.held is None and self._pending.script.state is not None:
                self._keeper.hold_closed(self._pending.script.state)
            return self.held is None and self.start_if_new() is not None
        if self._record.phase is Phase.DISPLACED and self.held is None:
            self._hold_displaced()
        starts_new = self.peek(occasion)
        version = None if self._pending.peeked is None else self._pending.peeked.version
        if self.held is None and version is not None:
            if self._record.mismatch == "layout" and self._actions.shards and version[0].model is None:
                self._keeper.serve(held.of_shards(self._session, self._actions.latest))
            else:
                self._keeper.serve(held.of_version(self._session, *version))
        elif self.held is not None and not self.held.is_complete:
            self._keeper.complete(self.held)
        if self.held is not None:
            self.give_back()
        elif starts_new:
            self.warn_if_raw()
        return starts_new

    def warn_if_raw(self) -> None:
        self._peeker.warn_if_raw()

    def peek(self, occasion: Occasion = "peek") -> bool:
        """Chooses which values a read of the EMA would return, without fetching them from the daemon.

        Returns True if a new run would start, as prepare_read() does.
        """
        topology, script = self._session.topology, self._pending.script
        if script.state is not None and self._record.is_undecided:
            self._keeper.take(script.state)
        may_rejoin_alone = topology.plan is None and not topology.follows
        if self._record.phase is Phase.FRESH and may_rejoin_alone:
            self._actions.rejoin_if_lost()
        if self._record.phase is Phase.FRESH:
            return self._inquiry.is_loaded_late(self._pending.script)
        return self._record.phase is Phase.PENDING and self._peeker.peek_at_stored_run(occasion)

    def peek_count(self) -> None:
        """Sets the update count to that of the step from which the job would resume. Call it before the count is read.

        A single-process job finds that step by comparing its weights with the stored run. With several ranks, the
        comparison is a collective and would hang if only one rank reads the count, so the step is predicted instead.
        """
        script, opening = self._pending.script, self._inquiry.opening
        has_own_count = script.state is not None or script.assigned is not None or script.is_updated or opening.is_asked
        if has_own_count:
            return
        if self._session.topology.is_alone:
            self.peek()
        elif self._pending.peeked is None:
            self._peeker.wait(opening, self._inquiry.expected(script))

    def start(self, starts_new: bool = True) -> Tensors | None:
        """Returns the initial values of a new run, or None if they are the model's current weights."""
        script = self._pending.script
        return script.first_view() if starts_new and script.is_loaded_late() else script.start_view

    def start_if_new(self) -> Tensors | None:
        """Returns the initial values of a new run, if this rank can tell without a collective that one will start.

        Returns {} if the initial values are the model's current weights, and None if a new run is not certain.
        """
        if self._record.phase is not Phase.PENDING or self._pending.script.state is not None:
            return None
        return (self.start() or {}) if self._surely_starts_new() else None

    def warn_if_stored_run(self, step: int) -> None:
        self._peeker.warn_if_stored_run(step)

    def give_back(self) -> None:
        """Unregisters from the daemon, so that another job can train under the run's name.

        Called when the script reads an in-memory copy of the EMA. If the job has made no update yet, it may be an
        evaluation script, which should not block the name.
        """
        session = self._session
        is_waiting = self._record.phase in (Phase.PENDING, Phase.LOADED) and not session.has_updated.is_set()
        may_release = (
            is_waiting and self._opener.has_run() and not (session.is_unnamed or self._reader.is_interrupting())
        )
        if may_release:
            self._opener.leave_name()

    # ---- loads and edits ----

    def load(self, state: Incoming) -> None:
        """Takes a state that the script has loaded into the EMA.

        Before the resume decision, a state without an update count is only set aside, because the script may assign
        the count next, as in `ema.updates = checkpoint["updates"]`.
        """
        script, phase = self._pending.script, self._record.phase
        self.read_warning.cancel()
        may_reuse_memory = self._session.topology.is_alone and not (script.has_stepped or state.is_copy)
        spare = script.start if may_reuse_memory else None
        # The loaded state supersedes the copy of the initial weights. Free that copy, as loading needs the memory.
        script.start = script.start_view = None
        if spare is not None:
            state, spare = held.copied_into(spare, state), None
        if phase is Phase.DISPLACED:
            script.state, self._pending.held = state, None
            self.take_new_name()
            return
        self._opener.take_name_again()
        if state.updates is not None:
            self._keeper.take(state)
        elif self._record.is_undecided:
            copies = (one if state.is_copy else cpu_copy(one) for one in state.profiles.values())
            self._keeper.await_count(dict(zip(state.profiles, copies)))
        else:
            self._keeper.replace_values(state)

    def write(self, profiles: Mapping[str, Tensors], is_partial: bool) -> None:
        """Accepts a copy of the values that the script has written into the EMA.

        `is_partial` means that only some tensors were written. Writing all of them before training counts as loading a
        checkpoint.
        """
        script = self._pending.script
        if not self._session.is_open:
            before = self._keeper.closed_state()
            self._keeper.hold_closed(replace(before, profiles={**before.profiles, **profiles}, is_copy=True))
            return
        if not is_partial:
            self.read_warning.cancel()
        is_load = not (is_partial or self._session.has_updated.is_set())
        if self._record.is_undecided:
            has_read_run = not (self._pending.peeked and self._pending.peeked.starts_new)
            is_edit = self._record.phase is Phase.FRESH or (is_partial and has_read_run)
            script.is_edited = is_edit and self.held is None
            if not is_edit or script.assigned is not None:
                self._keeper.await_count({**(script.state.profiles if script.state else {}), **profiles})
                return
        elif self._record.phase is Phase.LOADED and is_load:
            self._keeper.replace_values(Incoming(profiles, is_copy=True))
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
        script, state, is_loaded = self._pending.script, self._pending.script.state, self._record.phase is Phase.LOADED

        def note() -> None:
            script.assigned = updates
            if is_loaded and self.held is not None:
                script.state = state and replace(state, updates=updates, calls=None, header=None)
                self._pending.held = self.held.at(updates, self._pusher.step_of(updates))
            self._session.commit(count=Count(updates))

        if self._record.is_undecided and self._session.topology.plan is None:
            self._opener.take_name_again()
        is_deferred = self._record.is_undecided or (is_loaded and (state is None or updates != state.updates))
        changes_run = updates != self._record.count.updates or self._record.mismatch == "profiles"
        if is_deferred:
            finish(note)
        elif not is_loaded and changes_run:
            self.load(Incoming(self._own_values(), updates, is_own=True, is_copy=True))

    def load_closed(self, state: Incoming) -> None:
        """Loads a state, or only a count, into an EMA that has been closed."""
        if not state.profiles:
            state = replace(self._keeper.closed_state(), updates=state.updates, calls=None, header=None)
        self._keeper.hold_closed(state)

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
            self._pending.script.state = state or self._pending.script.state
            self._session.commit(phase=Phase.DISPLACED)

    def _hold_displaced(self) -> None:
        """Makes reads return the values that this EMA had when another EMA in this process took over its run name.

        If this EMA had no values yet, it starts a new run under a different name instead.
        """
        if (state := self._pending.script.state) is None:
            self.take_new_name()
            return
        step = self._pusher.step_of(self._record.count.updates) if state.header is None else state.header.step
        self._pending.held = held.of_state(self._session, state, step)
        self._session.commit_values()
        self.announce()

    def undo_displace(self, phase: Phase) -> None:
        self._session.commit(phase=phase)
        if phase is not Phase.PENDING:
            self._pending.script.state = None

    def reclaim(self, state: Incoming | None) -> None:
        """Registers with the daemon again after another EMA tried to take the run's name and failed in its constructor.

        If that constructor has changed the stored run, restores `state`, which holds this EMA's earlier values.
        """
        if not self._actions.reclaim() and state is not None:
            self._opener.resolve_with(state)
        self._pusher.prepare()

    def take_new_name(self) -> None:
        self._opener.take_new_name()

    def _watch_script(self) -> None:
        is_joined = self._session.options.resume in ("auto", "must", "adapt")
        is_continued = is_joined and self._inquiry.first.action is Action.WAIT
        self._pending.script.watch(copies=self._record.phase is Phase.PENDING and not is_continued)

    def _surely_starts_new(self) -> bool:
        return (
            self._inquiry.surely_starts_new(self._pending.script)
            if self._pending.peeked is None
            else self._pending.peeked.starts_new
        )

    def _own_values(self) -> Mapping[str, Tensors]:
        return self._reader.incoming().profiles

    def _open_run(self, cause: str = "", is_provisional: bool = False) -> None:
        self._opener.open_run(cause, is_provisional)

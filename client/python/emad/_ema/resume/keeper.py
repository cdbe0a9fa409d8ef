"""Keeps a state that the script has loaded in the job's own memory, until the run is opened."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from ..pusher import Pusher
from ..reader import Reader
from ..record import Phase
from ..session import Session
from ..source import Tensors
from ..state import Count, Incoming
from . import held, runs
from .decision import (
    Action,
    is_import,
)
from .opener import Opener
from .pending import Pending
from .script import Script


class Keeper:
    def __init__(self, session: Session, pusher: Pusher, reader: Reader, pending: Pending, opener: Opener) -> None:
        self._session, self._pusher, self._reader = session, pusher, reader
        self._pending, self._opener, self._inquiry = pending, opener, opener.inquiry

    def take(self, state: Incoming) -> None:
        """Keeps a loaded state in memory until the next update, so that loading alone does not overwrite a stored run.

        The state is sent to the daemon at once in two cases: there is no stored run to overwrite, or the job's first
        load imports an unrelated state that was saved under another name (see is_import()).
        """
        session, header = self._session, state.header
        takes_assigned_count = (
            state.updates is None and self._session.record.is_undecided and self._pending.script.assigned is not None
        )
        if takes_assigned_count:
            state = replace(state, updates=self._pending.script.assigned)
        if header is not None:
            self._pusher.every.load(header.every)
            self._pusher.limit_every()
        # Only the job's first load can count as an import, which replaces the stored run at once. Later loads may
        # come from a loop that evaluates checkpoints of other runs, and must leave the stored run alone.
        is_first = self._session.record.phase is Phase.PENDING and not (
            self._pending.use.is_loaded or self._opener.undo.is_due
        )
        may_import = is_first and session.has_name and header is not None and header.name not in ("", session.name)
        is_final = not self._opener.has_run()
        if not is_final and all(
            session.topology.gather("check whether the loaded state_dict comes from another EMA", may_import)
        ):
            facts = self._inquiry.facts(
                "use", self._pending.script, self._inquiry.observe_job(self._pending.script), state
            )[0]
            is_final = is_import(facts, self._inquiry.decide(facts))
        session.topology.finish(lambda: self._opener.resolve_with(state) if is_final else self._hold(state))

    def await_count(self, profiles: Mapping[str, Tensors]) -> None:
        self._pending.script.state = Incoming(profiles, is_copy=True)
        self._pending.forget_read()

    def replace_values(self, state: Incoming) -> None:
        """Loads the values of a state that has no update count. The EMA's own update count stays unchanged."""
        before = self._pending.script.state or replace(self._reader.incoming(), is_own=True)
        if before.is_own:
            self.take(replace(before, profiles={**before.profiles, **state.profiles}, is_copy=state.is_copy))
        else:
            self.take(replace(state, updates=before.updates))

    def complete(self, copy: held.Held) -> None:
        session, script = self._session, self._pending.script
        facts, decision = self._opener.preview("use", script.state)
        if decision.action in (Action.CONTINUE, Action.ROLL_BACK, Action.RESTORE) and not facts.replaces:
            copy = copy.completed(session, facts.current)
        self.serve(copy._replace(is_complete=True))
        if lacking := [name for name in session.profiles(rules=()) if copy.step and name not in copy.views]:
            script.missing_profiles_warning.take()
            self._opener.warn_lacking(facts, decision, lacking)

    def serve(self, copy: held.Held | None) -> None:
        self._pending.held = copy
        self._session.commit_values()
        if copy is None or not copy.is_within_reach(self._session, self._session.record.phase is Phase.LOADED):
            # There is no in-memory copy that all ranks can read, for example because some are on other hosts. Open
            # the run, so that they can read the values from the daemon.
            self._opener.open_run(is_provisional=True)
        else:
            self._opener.announce()

    def hold_closed(self, state: Incoming) -> None:
        """Keeps a state in this process's memory only, because a closed EMA must not change any stored run."""
        count = self._session.record.count
        if state.updates not in (None, count.updates):
            count = Count(state.updates) if state.header is None else state.header.count
        self._pending.held = held.of_state(self._session, state, self._pusher.step_of(count.updates))
        self._session.commit_values(count=count)

    def closed_state(self) -> Incoming:
        if self._pending.held is not None:
            return self._pending.held.state
        if self._session.record.is_own:
            return self._reader.incoming()
        return self._pending.script.state or Incoming({self._session.options.profile: self._session.source.named()})

    def _hold(self, state: Incoming) -> None:
        session, before = self._session, self._pending.script
        before.forget_trial()
        earlier = runs.fingerprint_of(session, before.rewritten_weights())
        if state.updates is None:  # Infer the update count by matching the model's weights to a stored step.
            script, count = before, Count(self._opener.preview("use", state)[1].updates)
        else:
            script, count = Script(session), Count(state.updates) if state.header is None else state.header.count
            script.watch(copies=False)
        mine = not session.profiles(rules=()).keys() <= state.profiles.keys(), self._inquiry.is_narrow(state)
        is_lacking, is_narrow = map(
            any, zip(*session.topology.gather("check what is missing from the loaded state_dict", mine))
        )
        step = self._pusher.step_of(count.updates) if state.header is None else state.header.step
        copy = held.of_state(session, state, step)._replace(is_complete=not is_narrow)
        script.state, script.earlier, script.start, script.start_view = copy.state, earlier, None, None
        self._pending.script, self._pending.peeked, self._pending.use.is_loaded = script, None, True
        session.commit(count=count, phase=Phase.LOADED)
        # If the state lacks profiles or was rounded to 16 bits, the daemon may have better values. Fetching them is a
        # collective, so do it now, while all ranks are here. A later read may happen on one rank only.
        completes_now = is_lacking or (is_narrow and not session.topology.is_alone)
        if completes_now:
            self.complete(copy)
        else:
            self.serve(copy)

"""Chooses the values that a read returns while a run is stored and the script has loaded no state."""

from __future__ import annotations

from ..._warn import ResumeWarning, warn
from ..record import Phase
from ..session import Session
from ..state import Count
from . import messages, runs
from .decision import (
    Action,
    Decision,
    Facts,
    Occasion,
    is_private,
)
from .opener import Opener
from .pending import Peeked, Pending


class Peeker:
    def __init__(self, session: Session, pending: Pending, opener: Opener) -> None:
        self._session, self._pending, self._opener, self._inquiry = session, pending, opener, opener.inquiry

    def peek_at_stored_run(self, occasion: Occasion) -> bool:
        session, peeked = self._session, self._pending.peeked
        if peeked is not None and peeked.marks is None:
            return False
        self._pending.script.forget_trial()
        marks = self._pending.script.marks()
        is_stale = any(
            session.topology.gather(
                "check which ranks have loaded model weights", peeked is None or peeked.marks != marks
            )
        )
        must_decide = is_stale or (occasion == "use" and self._pending.held is None)
        if must_decide:
            with self._opener.named(waits=False) as has_name:
                if has_name:
                    self._decide_for_read(occasion, marks)
                elif not self._pending.script.has_stepped:
                    warn(f"'{session.name}': {messages.NOT_COMPARED}", ResumeWarning)
        has_version = self._pending.peeked is not None and self._pending.peeked.version is not None
        keeps_decision = occasion == "use" and has_version
        if self._pending.peeked is not None and keeps_decision:
            # Keep this choice until the first update. Swapping the EMA into the model overwrites the model's weights,
            # which would otherwise look like a checkpoint load and trigger a new decision.
            self._pending.peeked = self._pending.peeked._replace(marks=None)
        return self._pending.peeked is not None and self._pending.peeked.starts_new

    def wait(self, facts: Facts, decision: Decision) -> None:
        is_resumed = decision.action not in (Action.WAIT_NEW, Action.START_NEW) and decision.updates > 0
        self._session.commit(
            count=Count(decision.updates, uncounted=self._opener.actions.uncounted() if is_resumed else 0)
        )
        is_warned = is_resumed and self._session.topology.is_first
        if is_warned and (text := messages.of_read(facts, decision)):
            self._pending.read_warning.defer(f"'{self._session.name}': {text}", ResumeWarning)

    def warn_if_raw(self) -> None:
        """Warns if a read returns the model's unaveraged weights although the user may expect the stored EMA.

        The warning is deferred, and is canceled if the script goes on to load a state.
        """
        is_waiting = self._session.record.phase is Phase.PENDING and not self._pending.script.has_stepped
        if not (is_waiting and self._session.topology.is_first):
            return
        if (self._pending.peeked or self._inquiry.expected(self._pending.script)).may_be_of_run:
            self._pending.read_warning.defer(f"'{self._session.name}': {messages.RAW}", ResumeWarning)

    def warn_if_stored_run(self, step: int) -> None:
        """Warns if the EMA that is being saved or scored at `step` may be a stored run that this job will not resume.

        This can happen when one rank saves or scores on its own, before the ranks have decided together how to resume.
        """
        is_chosen = self._inquiry.opening.is_asked and self._inquiry.first.updates
        needs_no_warning = (
            not step
            or is_chosen
            or self._session.record.phase is not Phase.PENDING
            or self._pending.script.state is not None
        )
        if needs_no_warning:
            return
        if self._pending.peeked is not None:
            is_doubtful = self._pending.peeked.starts_new
        else:
            expected = self._inquiry.expected(self._pending.script)
            is_doubtful = expected.is_guess or step != expected.updates
        if is_doubtful:
            warn(f"'{self._session.name}': {messages.READ}", ResumeWarning)

    def _decide_for_read(self, occasion: Occasion, marks: object) -> None:
        facts, decision = self._opener.preview(occasion, None)
        is_waiting = decision.action in (Action.WAIT, Action.WAIT_NEW)
        is_deferred = is_waiting or facts.current.model is not None or is_private(facts, decision)
        if not is_deferred:
            self._opener.resolve()
            return
        step = decision.step if decision.action is Action.ROLL_BACK else facts.current.step
        # The daemons cannot serve the run as it is if they are at different steps, or have another layout.
        needs_copy = decision.action is Action.WAIT and facts.common_step is not None
        is_copied = needs_copy or decision.action in (Action.CONTINUE, Action.ROLL_BACK)
        version = (facts.current, step) if is_copied else None
        if version is not None:
            self._pending.script.earlier = runs.fingerprint_of(self._session, self._pending.script.rewritten_weights())
        self._pending.forget_read()
        # wait() sets the EMA's update count. Call it before caching the decision in `peeked`. Otherwise, a Ctrl-C
        # in between would leave a cached decision, and later reads would reuse it with the old count.
        self.wait(facts, decision)
        starts_new = decision.action in (Action.WAIT_NEW, Action.START_NEW)
        self._pending.peeked = Peeked(marks, starts_new, version, decision.may_be_of_run)
        self._opener.announce()

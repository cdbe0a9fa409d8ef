"""Hands a run's name over from one EMA to a later EMA in the same process."""

from __future__ import annotations

import threading
from collections.abc import Callable

from ..pusher import Pusher
from ..reader import Reader
from ..record import Phase
from ..session import Session
from ..state import Incoming
from ..turns import Turns
from .resumer import Resumer

Kept = tuple[Phase, Incoming | None]


class Handover:
    """Lets an EMA give up its name when a later EMA in this process is constructed with the same name.

    The methods are documented in the protocol that this class implements, Holder in names.py.
    """

    def __init__(
        self, session: Session, pusher: Pusher, reader: Reader, resumer: Resumer, turns: Turns,
        before_keeping: Callable[[], None], on_displacement: Callable[[], None],
    ) -> None:  # fmt: skip
        self._session, self._pusher, self._reader, self._resumer, self._turns = session, pusher, reader, resumer, turns
        self._before_keeping, self._on_displacement = before_keeping, on_displacement
        self.lock = turns.lock

    def holds(self, name: str) -> bool:
        return self._session.name == name and self._session.has_name and self._session.is_open

    def is_displaced(self) -> bool:
        return self._session.record.phase is Phase.DISPLACED

    def epoch(self) -> int | None:
        return None if self._session.trainer is None else self._session.trainer.info().epoch

    def keep(self) -> Kept:
        session, record = self._session, self._session.record
        has_values = record.is_own and not session.topology.follows and not session.is_removed()
        if has_values:
            try:
                self._before_keeping()
                return record.phase, self._reader.incoming()
            except Exception as error:  # noqa: BLE001  # No failure of the EMA may stop training.
                self._pusher.fail(error)
        return record.phase, None

    def displace(self, kept: Kept) -> None:
        if kept[0] is Phase.DISPLACED:
            return
        self._on_displacement()
        self._resumer.displace(kept[1])
        # An EMA that has lost its name normally gets a new one at its next update. If another thread trains this EMA,
        # rename it right away, because that thread may read the EMA before it updates it again.
        others = {thread.ident for thread in threading.enumerate()} - {threading.get_ident()}
        renames_now = kept[1] is not None and self._turns.training_thread in others and self._session.topology.is_alone
        if renames_now:
            self._attempt(self._resumer.take_new_name)

    def reclaim(self, kept: Kept, failure: BaseException) -> None:
        session, topology = self._session, self._session.topology
        may_register = topology.is_alone or isinstance(failure, Exception)
        if kept[0] is Phase.DISPLACED or not may_register:
            return
        if topology.is_alone and session.is_removed():
            return

        def register() -> None:
            epochs = [row["epoch"] for row in (session.show() or {}).get("ranks", ())]
            is_fenced = session.trainer is not None and self.epoch() not in epochs
            if any(topology.gather("check that all ranks can still update the EMA", is_fenced)):
                self._resumer.reclaim(kept[1])

        if session.record.phase is Phase.DISPLACED:
            self._resumer.undo_displace(kept[0])
        self._attempt(register)

    def _attempt(self, work: Callable[[], None]) -> None:
        try:
            work()
        except Exception as error:  # noqa: BLE001  # No failure of the EMA may stop training.
            self._pusher.fail(error)

"""Tells a training that closes its EMA if the run has not reached the disk."""

from __future__ import annotations

import contextlib
import logging
import time

from .._client import Client
from .._errors import Error

_log = logging.getLogger("emad")

# A disk that is full, read-only or gone fails within this time. A large write takes longer, and needs no waiting for.
_PATIENCE_SECONDS = 2.0


def tell_unwritten(client: Client, name: str, epoch: int) -> None:
    """Follows the checkpoint that the daemon begins when a run's last trainer has closed. epoch: of the closed trainer."""
    deadline = time.monotonic() + _PATIENCE_SECONDS
    with contextlib.suppress(Error, OSError):
        while True:
            shown = client.show(name, timeout=_PATIENCE_SECONDS)
            checkpoint = shown["checkpoint"]
            if checkpoint is None:
                return
            last = "no step is on disk" if checkpoint["step"] is None else f"the last step on disk is {checkpoint['step']}"
            if checkpoint["failures"]:
                _log.warning("'%s': the EMA is not on disk (%s), and the daemon tries again: %s", name, last, checkpoint["error"])
                return
            attached = {row["epoch"] for row in shown["ranks"] if row["attached"]}
            if attached - {epoch} or not (attached or shown["lag"] or checkpoint["writing"]):
                return
            if time.monotonic() > deadline:
                _log.info("'%s': the daemon is still writing the EMA; %s", name, last)
                return
            time.sleep(0.01)

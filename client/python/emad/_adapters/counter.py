"""A count that an original keeps in a buffer, where scripts read it and set it."""

from __future__ import annotations

import contextlib

import torch


class Counter:
    """Tells a value that the script has set from the one that the adapter has shown."""

    def __init__(self) -> None:
        self.shown = 0
        self._mark: tuple[object, int] = (None, -1)

    def show(self, buffer: torch.Tensor, count: int) -> None:
        with torch.inference_mode(True) if buffer.is_inference() else contextlib.nullcontext():
            buffer.fill_(count)
        self.shown, self._mark = count, (buffer, _version_of(buffer))

    def assigned(self, buffer: torch.Tensor, may_wait: bool) -> int | None:
        """What the script has put into the buffer since show(), if anything.

        PyTorch does not count writes through `.data`. On a GPU they are only looked for if the caller may wait for the device.
        """
        if id(buffer) != id(self._mark[0]) or _version_of(buffer) != self._mark[1]:
            return int(buffer)
        count = int(buffer) if may_wait or buffer.device.type == "cpu" else self.shown
        return None if count == self.shown else count


def _version_of(buffer: torch.Tensor) -> int:
    return 0 if buffer.is_inference() else buffer._version

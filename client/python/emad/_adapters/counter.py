"""A count that an original keeps in a buffer, where scripts read it and set it."""

from __future__ import annotations

from typing import Any

import torch


def buffers_of(module: torch.nn.Module) -> dict[str, Any]:
    """For each update: as an attribute, a buffer is only found after a failed look-up."""
    return module._buffers


class Counter:
    """Tells a value that the script has set from the one that the adapter has shown."""

    def __init__(self) -> None:
        self.shown = 0
        self._mark: tuple[Any, int | None] = (None, None)  # the buffer and its version, which inference tensors lack

    def show(self, buffer: torch.Tensor, count: int) -> None:
        if buffer.is_inference():
            with torch.inference_mode():
                self.shown, self._mark = count, (buffer.fill_(count), None)
        else:
            self.shown, self._mark = count, (buffer.fill_(count), buffer._version)

    def assigned(self, buffer: torch.Tensor, may_wait: bool) -> int | None:
        """What the script has put into the buffer since show(), if anything.

        PyTorch does not count writes through `.data`. On a GPU they are only looked for if the caller may wait for the device.
        """
        known, version = self._mark
        if buffer is not known or (version is not None and buffer._version != version):
            return int(buffer)
        count = int(buffer) if may_wait or buffer.is_cpu else self.shown
        return None if count == self.shown else count

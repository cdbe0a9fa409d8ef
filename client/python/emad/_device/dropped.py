"""Copies the few elements that the daemon needs of the tensors that all profiles drop.

It recognizes a model's weights by a checksum of these elements when a job resumes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import torch

from .._push.checksum import BITS
from .._push.layout import Layout
from .._tensors import DTYPES, Source, torch_dtype
from .accelerator import current_stream, pinned_bytes


class Sample(NamedTuple):
    """Elements that are on their way to the CPU."""

    copied: Any
    """The event that is recorded after the copy."""
    values: torch.Tensor
    places: torch.Tensor
    """The offset of each byte of `values` in a staging buffer."""


class Sampler:
    """Samples the dropped tensors of one device. `elements` has the flat indices for each tensor's index."""

    def __init__(
        self, device: torch.device, sources: Sequence[Source], layout: Layout, elements: Mapping[int, torch.Tensor]
    ) -> None:
        self._device = device
        self._elements = [(index, one.to(device), torch_dtype(sources[index].dtype)) for index, one in elements.items()]
        places = []
        for index, one in elements.items():
            width = DTYPES[sources[index].dtype][1]
            places.append(layout.offsets[index] + one.cpu()[:, None] * width + torch.arange(width, device="cpu"))
        self._places = torch.cat([one.flatten() for one in places])
        # These are reused, because freeing pinned memory records an event, which would break a CUDA graph's capture.
        self._pinned: dict[int, torch.Tensor] = {}

    def take(self, tensors: Sequence[torch.Tensor], stage: int) -> Sample:
        """Reads the elements on the training stream, for the staging buffer `stage`."""
        parts = []
        for index, elements, dtype in self._elements:
            tensor = tensors[index].detach()
            bits = tensor.view(BITS[tensor.element_size()]).take(elements)
            parts.append(bits.view(tensor.dtype).to(dtype).view(torch.uint8))
        if stage not in self._pinned:
            self._pinned[stage] = pinned_bytes(self._device, len(self._places))
        self._pinned[stage].copy_(torch.cat(parts), non_blocking=True)
        return Sample(current_stream(self._device).record_event(), self._pinned[stage], self._places)

"""The weights and the optimizer state with which training begins. The decision needs them after the first steps have changed both.

A step does not prove that training has begun. torch.distributed.checkpoint makes one with a learning rate of zero before it loads a
checkpoint, and scripts make trial steps. So a step that changes no weight does not count, nor do steps before a checkpoint is loaded.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Sequence
from typing import Any

import torch

from .._device.pieces import to_cpu
from .._models.optimizers import call_after_steps, innermost
from .facts import OptimizerFacts, optimizer_facts
from .record import Phase
from .session import Session
from .source import Tensors, boxes_in, cpu_copy

_SMALL = 1 << 14  # elements: one for each channel of a wide layer


class Beginning:
    """What this rank has seen of a training before its first update. Nothing here is a collective."""

    def __init__(self, session: Session) -> None:
        self._session, self._source = session, session.source
        self.weights: Tensors | None = None
        """A copy from before the first step or, without optimizer=, from the constructor."""
        self.has_stepped = False
        self.steps = 0
        self.rewritten: Tensors | None = None
        """The weights as the script has first written them between two steps. It may have loaded them, or only clipped them."""
        self._optimizer: OptimizerFacts | None = None  # from before the first step
        # Loading a state gives an optimizer a new list of groups.
        self._groups: weakref.WeakKeyDictionary[Any, Any] = weakref.WeakKeyDictionary()
        self._buffers: Tensors = {}  # from the constructor, because the first forward pass changes them
        self._small: Tensors = {}  # the same of parameters that it may set from its batch, as ActNorm does
        self._constructed: Sequence[Any] = ()  # the marks at that time
        self._before: Sequence[Any] = ()  # the marks before the first step
        self._after: Sequence[Any] | None = None  # the marks after the latest step, if its end was seen
        self._is_hooked = False

    def note_construction(self, copies: bool = True) -> None:
        """copies: keep what training may change before emad is called again."""
        self._constructed = self.marks()
        if copies:
            weights, buffers = self._source.named(), set(self._source.registration()["buffers"])
            self._buffers = cpu_copy({name: value for name, value in weights.items() if name in buffers})
            small = {name: value for name, value in weights.items() if sum(box.numel() for box in boxes_in({name: value})) <= _SMALL}
            self._small = cpu_copy({name: value for name, value in small.items() if name not in buffers})
            self.weights = None if self._session.optimizers else cpu_copy(weights)

    def before_step(self, optimizers: Sequence[Any]) -> None:
        """Keeps what the first step is about to change. optimizers: those that step, if the engine was not given any."""
        optimizers = [*self._session.living_optimizers(), *optimizers]
        self.forget_trial()
        self._groups.update((one, one.param_groups) for one in innermost(optimizers))
        self._optimizer = self._optimizer or optimizer_facts(optimizers)
        if self._session.record.phase is not Phase.FRESH:
            if not self._is_hooked:
                call_after_steps(self._after_step)
                self._is_hooked = True
            if not self.has_stepped:
                self.weights, self._before = cpu_copy(self.present()), self.marks()
            elif self.rewritten is None and self.is_rewritten():
                self.rewritten = cpu_copy(self._source.named())
        self.has_stepped, self._after = True, None

    def forget_trial(self) -> None:
        """Forgets the steps so far if a checkpoint of the optimizer, and of the weights that they had changed, has been loaded since."""
        is_loaded = any(one.param_groups is not groups for one, groups in self._groups.items())
        if is_loaded and (not self.has_stepped or self.weights is None or self.is_rewritten()):
            self.has_stepped, self.steps, self.rewritten, self._optimizer, self._after = False, 0, None, None, None
            self._groups.clear()

    def optimizer(self) -> OptimizerFacts:
        return self._optimizer or optimizer_facts(self._session.living_optimizers())

    def first_weights(self) -> Tensors:
        return self.weights if self.has_stepped and self.weights is not None else self.present()

    def as_constructed(self, weights: Tensors) -> Tensors:
        """The first weights without what a forward pass has changed. If most were written, they are a checkpoint's, and stay."""
        if not self._small:
            return weights
        marks = self._before if self.has_stepped else self.marks()
        written = sum(now[2] for now, then in zip(marks, self._constructed) if now != then)
        if len(marks) != len(self._constructed) or 2 * written >= sum(mark[2] for mark in marks):
            return weights
        return {**weights, **self._buffers, **self._small}

    def present(self) -> Tensors:
        """The weights with the constructor's buffers, unless a checkpoint has been loaded since."""
        weights = self._source.named()
        return {**weights, **self._buffers} if self._buffers and self.is_untouched() else weights

    def is_untouched(self) -> bool:
        """Whether nobody has written into the parameters since the constructor."""
        return self.marks() == self._constructed

    def is_rewritten(self) -> bool:
        """Whether somebody has written into the parameters since the latest step."""
        return self._after is not None and self.marks() != self._after

    def marks(self) -> list[Any]:
        """They change when somebody writes into the parameters, as loading a checkpoint does."""
        return [(box.data_ptr(), 0 if box.is_inference() else box._version, box.numel()) for box in self._parameters_in(self._source.named())]

    def _after_step(self, optimizer: Any) -> None:
        # This runs inside the optimizer's step, which must not fail. The step then counts as the beginning.
        with self._session.lock, contextlib.suppress(Exception):
            if optimizer not in self._groups or not self.has_stepped or self.weights is None:
                return
            marks = self.marks()
            if not self.steps and all(map(_are_equal, self._parameters_in(self.weights), self._parameters_in(self._source.named()))):
                self.has_stepped, self.weights = False, None if self._session.optimizers else self.weights
                self._constructed = marks if self._before == self._constructed else self._constructed
            else:
                self.steps, self._after = self.steps + (self.rewritten is None), marks

    def _parameters_in(self, weights: Tensors) -> list[torch.Tensor]:
        buffers, plan = {place.name for place in self._source.places if place.is_buffer}, self._session.topology.plan
        own = {name: value for name, value in weights.items() if name not in buffers and (plan is None or name not in plan.further)}
        return [box for box in boxes_in(own) if any(box.stride()) or not box.dim()]


def _are_equal(copy: torch.Tensor, weight: torch.Tensor) -> bool:
    weight = to_cpu(weight)
    if copy.element_size() == 1:  # PyTorch cannot compare float8
        return torch.equal(copy.view(torch.uint8), weight.view(torch.uint8))
    return torch.equal(copy, weight)

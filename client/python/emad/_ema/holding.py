"""Decides whether the script holds the averaged module, and notices when training goes on after it was read."""

from __future__ import annotations

import gc
from collections.abc import Callable

from .._models.compiled import is_exporting
from .._models.holders import Holder, graph_marks
from .._models.hooks import EntryHook, Hook, Hooks, compiled_around, hookable
from .._models.mirror import Mirror
from .._models.modes import models_in
from .._models.optimizers import weakly
from .._tensors import local_part
from .pusher import Pusher
from .source import WeightSource

_TEACHER_GAPS = 2, 8  # A module that is asked for again within so many updates and optimizer steps keeps its memory.
# A module is tested again although its holder seems to remain, at gaps that double up to so many updates. A garbage
# collection during a test may have removed the holder before its references were counted.
_TEST_GAP_MAX = 64
_COLLECTED_BYTES_MIN = 1 << 20  # A smaller module is not worth a garbage collection.


class Holding:
    """In doubt, the module counts as held."""

    def __init__(self, source: WeightSource, pusher: Pusher, on_training: Callable[..., object]) -> None:
        """After watch(), each forward pass of a layer of the trained model calls `on_training`.

        Compiled functions and backward passes call it with a true `is_guess`, because they may be part of a validation.
        A wrong guess must not use up what is done only once for the real training step.
        """
        self._source, self._pusher = source, pusher
        self.owners: list[object] = [source.carrier]
        """The objects through which emad refers to the module. An adapter's must make it current when it is used."""
        self._asked: list[tuple[int, int]] = []  # The last two values of `_clocks` at an access.
        self.access_count = 0
        self._is_pinned = False  # Whether compiled code or a CUDA graph may use the module without holding it.
        self._graphs: object = None  # graph_marks() when the module got its memory.
        self._holder: Holder | None = None
        self._next_test, self._test_gap = 0, 1
        self._may_collect: set[bool] = set()  # The values of `is_guess` that have had no garbage collection yet.
        self._hook, self._hooks = Hook(on_training, weakly(self._on_hook_traced)), Hooks()
        self._entry_hook = EntryHook(lambda: on_training(True))
        self._is_hook_traced = False
        self._hooked_at = self._freed_at = self._guessed_at = -1, -1

    @property
    def is_teacher(self) -> bool:
        """Whether the script asks for the module at each step."""
        times = zip(*self._asked, self._clocks, _TEACHER_GAPS)
        return len(self._asked) == 2 and all(max(last - before, now - last) <= gap for before, last, now, gap in times)

    def is_held(self, mirror: Mirror, may_collect: bool = False, is_guess: bool = False) -> bool:
        if self._is_pinned or self.is_teacher:
            return True
        if self._holder is None or not self._holder.remains() or self._pusher.calls >= self._next_test:
            self._test(mirror)
        if self._holder is not None and may_collect and is_guess in self._may_collect:
            # The holder may be garbage, such as a finished validator in a reference cycle.
            self._holder, self._may_collect = None, self._may_collect - {is_guess}
            gc.collect()
            self._test(mirror)
        # Only now, because a snapshot of the allocator takes milliseconds.
        self._is_pinned = self._holder is None and (self._graphs is None or self._graphs != graph_marks())
        return self._is_pinned or self._holder is not None

    def on_memory(self, mirror: Mirror) -> None:
        """Called when a new or freed module is filled."""
        self._holder, self._test_gap, self._is_pinned, self._graphs = None, 1, False, graph_marks()
        is_large = sum(local_part(one.raw()).nbytes for one in mirror.places) >= _COLLECTED_BYTES_MIN
        self._may_collect = {False, True} if is_large else set()

    def on_freed(self, is_guess: bool) -> None:
        self._guessed_at = self._clocks
        if not is_guess:
            self._freed_at = self._clocks

    def on_asked(self, is_alone: bool) -> None:
        """Called when the script has got the module from emad. With `is_alone`, the other ranks may not have."""
        self.access_count += 1
        # A teacher skips the collective of a read, so all ranks must agree on whether the module is one.
        if not is_alone and self._clocks not in self._asked:
            self._asked = [*self._asked[-1:], self._clocks]
        self._is_pinned |= self._pusher.is_capturing()
        self.watch()

    def on_traced(self) -> None:
        self._is_pinned |= not is_exporting()

    def watch(self) -> None:
        # A loop that calls both models in turn frees the module only once.
        is_due = not (self._is_pinned or self.is_teacher) and self._freed_at != self._clocks
        if is_due and not (self._hooks and self._hooked_at == self._clocks):
            self._hooked_at, models = self._clocks, models_in(self._source.trained)
            layers = [one for model in models for one in hookable(model)]
            self._hooks.add("_forward_pre_hooks", [*layers, *compiled_around(layers)], self._hook)
        if is_due and self._guessed_at != self._clocks:
            self._entry_hook.add()

    def unwatch(self) -> None:
        self._entry_hook.remove()
        if not self._is_hook_traced:  # Compiled code that has seen the hooks would be compiled again.
            self._hooks.remove()

    @property
    def _clocks(self) -> tuple[int, int]:
        return self._pusher.calls, self._pusher.optimizer_steps

    def _test(self, mirror: Mirror) -> None:
        self._holder = None  # It refers to a part of the module.
        self._holder, self._next_test = mirror.holder(self.owners), self._pusher.calls + self._test_gap
        self._test_gap = min(2 * self._test_gap, _TEST_GAP_MAX)
        if self._holder is not None:
            self._holder.remains()

    def _on_hook_traced(self) -> None:
        self._is_hook_traced = True

"""The `_modules` dict of AveragedModel, which makes `.module` current before PyTorch or a parent module gets it."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from typing import Any

from .._models.compiled import at_trace_time, is_dynamo_compiling, is_exporting, uncompiled
from .._models.holders import Opaque


class Children(dict[str, Any], Opaque):
    def __init__(self, entries: Iterable[tuple[str, Any]], wake: Callable[[], None]) -> None:
        super().__init__(entries)
        self._wake, self._wake_once = uncompiled(wake), at_trace_time(wake)

    def __getitem__(self, key: str) -> Any:
        return self.copy()[key] if key == "module" else super().__getitem__(key)

    def __iter__(self) -> Iterator[str]:
        return super().__iter__()  # With its own __iter__, dict() and update() go through __getitem__.

    def get(self, key: str, default: Any = None) -> Any:
        return self.copy().get(key, default)

    def items(self) -> Any:
        return self.copy().items()

    def values(self) -> Any:
        return self.copy().values()

    def copy(self) -> dict[str, Any]:
        kept = dict(super().items())  # This holds the module, so that another thread does not free it meanwhile.
        if is_dynamo_compiling() and is_exporting():
            self._wake_once()
        else:
            self._wake()
        kept.update(super().items())
        return kept

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return dict, (list(self.items()),)

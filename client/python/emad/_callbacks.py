"""What the callbacks for training frameworks have in common."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from ._errors import Error
from ._warn import warn


@contextlib.contextmanager
def training_goes_on(otherwise: str) -> Iterator[None]:
    """Turns a failure to read the EMA during training into a warning, which says what happens instead."""
    try:
        yield
    except (Error, TypeError) as error:  # a TypeError: an EMA on several nodes does not support this
        warn(f"{error}; {otherwise}")

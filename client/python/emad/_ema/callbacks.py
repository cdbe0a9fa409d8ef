"""Helpers that the Lightning and Transformers callbacks share."""

from __future__ import annotations

import contextlib
import functools
import re
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from .._errors import Error
from .._warn import UsageWarning, warn

OLDEST = {"lightning": "2.5", "transformers": "4.47"}
"""The oldest framework releases that the callbacks are tested with. Keep them in sync with pyproject.toml."""


def check_version(framework: str, installed: str) -> None:
    """Warns if the installed release of a framework is older than any that its callback is tested with."""
    found, oldest = (tuple(map(int, re.findall(r"\d+", version)[:2])) for version in (installed, OLDEST[framework]))
    if found < oldest:
        text = f"checkpoints may fail to save or resume. Run \"pip install '{framework}>={OLDEST[framework]}'\""
        warn(
            f"emad.{framework} needs {framework} {OLDEST[framework]} or later, and {installed} is installed: {text}",
            UsageWarning,
        )


def check_alone(callback: object, others: Iterable[object]) -> None:
    """Raises ValueError if `others`, the Trainer's weight-averaging callbacks, includes any besides `callback`.

    Each of them swaps its own average into the model for validation and saving, so two would conflict.
    """
    for other in others:
        if other is not callback:
            raise ValueError(
                f"the Trainer has both an {type(callback).__name__} and a second averaging callback, {type(other).__name__}, but only one EMA "
                "can be validated and saved as the model. Keep one callback, and give it further decays with "
                "profiles={'slow': 'constant:decay=0.9999'}"
            )


@contextlib.contextmanager
def surrounding(owner: object, name: str, around: Callable[[], Any]) -> Iterator[None]:
    """Wraps the method `name` of `owner` for the with block, so that each call runs in `with around():`."""
    attributes, method = vars(owner), getattr(owner, name)
    before = attributes.get(name)

    @functools.wraps(method)
    def call(*arguments: Any, **options: Any) -> Any:
        with around():
            return method(*arguments, **options)

    attributes[name] = call
    try:
        yield
    finally:
        # If other code has wrapped the method in the meantime, leave its wrapper in place.
        if attributes.get(name) is call:
            del attributes[name]
            attributes.update({name: before} if before else {})


@contextlib.contextmanager
def training_goes_on(otherwise: str, kind: type[Exception] = Error) -> Iterator[None]:
    """Turns an exception of type `kind` into a warning, so that training continues.

    `otherwise` is appended to the warning and states the consequence, such as "this score is not kept". Callers that
    write files through other libraries pass a broader `kind`.
    """
    try:
        yield
    except (kind, TypeError) as error:  # An EMA on several nodes raises TypeError for unsupported operations.
        warn(f"{error}; {otherwise}")

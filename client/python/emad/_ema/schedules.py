"""Helpers that build schedule specifications, and a descriptor for attributes that the schedule fixes."""

from __future__ import annotations

import ctypes
import re
import shlex
from collections.abc import Iterable
from fnmatch import fnmatchcase
from typing import Any

from .. import _library
from .._warn import UsageWarning, warn


class Fixed:
    """A write-once attribute. Its value is built into the schedule, so a later assignment would have no effect."""

    def __set_name__(self, _owner: type, name: str) -> None:
        self._name = name

    def __get__(self, average: Any, _owner: type | None = None) -> Any:
        return self if average is None else average.__dict__[self._name]

    def __set__(self, average: Any, value: Any) -> None:
        if self._name in average.__dict__:
            raise fixed_error(average, self._name)
        average.__dict__[self._name] = value


def fixed_error(average: Any, name: str, schedule: str = "SCHEDULE") -> AttributeError:
    return AttributeError(
        f"{name} cannot be assigned after the EMA '{average.name}' has started: change its schedule with `emactl "
        f"profile set {shlex.quote(average.name)} {average.profile}={schedule}`, or with Client.set_profiles"
    )


def with_key(specification: str, pair: str) -> str:
    """Returns the specification with one more `key=value` pair, inserted before its per-tensor rules."""
    schedule, semicolon, rules = specification.partition(";")
    return f"{schedule}{',' if ':' in schedule else ':'}{pair}{semicolon}{rules}"


def with_rules(specification: str, rules: Iterable[str]) -> str:
    """Returns the specification with `rules` appended to its own rules.

    A rule is skipped if an existing one already matches all its tensors. Otherwise the daemon would warn the user about
    an unused rule that they never wrote.
    """
    own = [rule.partition("=")[2].strip() for rule in specification.split(";")[1:]]
    added = [rule for rule in rules if not any(_covers(pattern, rule.partition("=")[2]) for pattern in own)]
    return ";".join([specification, *added])


def _covers(pattern: str, other: str) -> bool:
    """Whether `pattern` certainly matches all names that `other` matches, like the daemon's pattern_covers()."""
    return fnmatchcase(other, pattern) and not (re.search(r"[?\[]", pattern) and re.search(r"[*?]", other))


def decay_of(specification: str) -> float | None:
    """The value of a schedule's key `decay`, if the specification gives one."""
    found = re.search(r"[:,]\s*(?:decay|beta|ema_decay)\s*=([^,]+)", specification.partition(";")[0])
    return None if found is None else float(found[1])


def warmup_decay(step: float, gamma: float, power: float) -> float:
    """The decay during the warm-up of diffusers and timm, before it is clamped."""
    return float(1 - (1 + step / gamma) ** -power)


def phase_of(specification: str | None, every: int) -> int:
    """Returns the value of `update % every` at which to copy the weights.

    Some schedules use only every n-th update, and the copies must coincide with those updates.
    """
    if specification is None or every == 1:
        return 0
    rhythm, rest = ctypes.c_uint64(), ctypes.c_uint64()
    plain = _library.text(specification.partition(";")[0], "schedule")
    _library.check(_library.load().emad_schedule_rhythm(plain, ctypes.byref(rhythm), ctypes.byref(rest)))
    if rhythm.value > 1 and rhythm.value % every:
        text = (
            f"updates the EMA once in {rhythm.value} steps, but every={every} skips some of those steps: set every= "
            f"to a divisor of {rhythm.value}"
        )
        warn(f"the schedule '{specification}' {text}", UsageWarning)
    return rest.value % every if rhythm.value > 1 else 0

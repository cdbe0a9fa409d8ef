"""Runs tests that are plain functions: the counterpart of run_suite.h for programs in Python."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Iterable


def run_suite(tests: Iterable[Callable[..., str | None]], *arguments: object) -> int:
    """Passes the arguments to each test, which returns why it is skipped, or None. Returns the program's exit status."""
    passed = failed = skipped = 0
    for test in tests:
        try:
            reason = test(*arguments)
        except Exception:  # noqa: BLE001  # whatever a test raises is its failure
            print(f"{test.__name__}: {traceback.format_exc()}")
            failed += 1
            continue
        if reason:
            print(f"{test.__name__}: skipped: {reason}")
        passed, skipped = passed + (not reason), skipped + bool(reason)
    print(f"{passed} passed, {failed} failed" + (f", {skipped} skipped" if skipped else ""))
    return 1 if failed else 0

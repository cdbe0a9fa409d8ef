#!/usr/bin/env python3
"""
The version is later than that of the last release, whose commit tests/released names. Otherwise `pip install -U` would
keep the old code, and `emactl doctor` would approve an old daemon.
"""

from __future__ import annotations

import re

import lint

SOURCE = "client/python/emad/__init__.py"


def version_in(source: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r'^__version__ = "(\d+)\.(\d+)\.(\d+)"$', source, re.M)[0]))


def released_source(files: dict[str, str]) -> str:
    """SOURCE as the last release had it. Empty if git does not know that commit."""
    return "\n".join(lint.git("show", f"{files['tests/released'].strip()}:{SOURCE}"))


def check_version(files: dict[str, str]) -> list[str]:
    own, released = version_in(files[SOURCE]), version_in(released_source(files))
    if own > released:
        return []
    return [f"{SOURCE}: raise __version__ above {'.'.join(map(str, released))}, the version of tests/released"]


if __name__ == "__main__":
    if source := released_source(lint.project_files()):
        lint.main([lint.Rule("version", check_version, {SOURCE: source}, {SOURCE: '__version__ = "0.0.9"'})])
    else:
        print("git does not know the commit in tests/released\n0 passed, 0 failed, 1 skipped")

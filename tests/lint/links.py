#!/usr/bin/env python3
"""
Links between the pages lead somewhere: the file exists, the heading is in it, and `make install` takes both along.
"""

from __future__ import annotations

import fnmatch
import os
import re

import lint

LINK = re.compile(r"(?<!!)\[[^\]]*\]\(([^)\s]+)\)")
CODE = re.compile(r"^ *```.*?^ *```", re.MULTILINE | re.DOTALL)


def anchor(heading: str) -> str:
    """As code hosts make it of a heading."""
    return re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")


def anchors(text: str) -> set[str]:
    return {anchor(heading) for heading in re.findall(r"^#+ +(.*)$", CODE.sub("", text), re.MULTILINE)}


def installed_pages(files: dict[str, str]) -> set[str]:
    found = re.search(r"^pages := ((?:.*\\\n)*.*)$", files["systemd/install.mk"], re.MULTILINE)
    patterns = re.sub(r"\\|\$\(wildcard|\)", "", found.group(1)).split() if found else []
    return {path for pattern in patterns for path in fnmatch.filter(files, pattern)}


def check_links(files: dict[str, str]) -> list[str]:
    findings = []
    pages = installed_pages(files)
    for path, text in files.items():
        if not path.endswith(".md"):
            continue
        for target in LINK.findall(CODE.sub("", text)):
            if "://" in target:
                continue
            name, _, heading = target.partition("#")
            other = os.path.normpath(os.path.join(os.path.dirname(path), name)) if name else path
            if other not in files:
                findings.append(f"{path}: {target}: there is no such file")
            elif heading and heading not in anchors(files[other]):
                findings.append(f"{path}: {target}: there is no such heading")
            elif path in pages and other not in pages | {"LICENSE"}:
                findings.append(f"{path}: {target}: `make install` leaves it behind")
    return findings


if __name__ == "__main__":
    lint.main(
        [
            lint.Rule(
                "links",
                check_links,
                {"planted.md": "[a](nowhere.md)\n"},
                {"planted.md": "# A\n[b](#b)\n"},
                {"README.md": "[a](.ci/planted.md)\n", ".ci/planted.md": ""},
            ),
        ]
    )

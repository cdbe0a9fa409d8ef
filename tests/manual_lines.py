"""Wraps the literal blocks of manual pages, which man does not wrap itself: C code, shell commands and tables."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Iterator

WIDTH = 71  # man indents a literal block by 9 of its 80 columns.
_FULL_LINE = 90  # A line of a help text that is at least this long was wrapped there.


def _wrapped(text: str, first: str, rest: str, width: int = WIDTH) -> list[str]:
    return textwrap.wrap(
        text, width, initial_indent=first, subsequent_indent=rest, break_long_words=False, break_on_hyphens=False
    )


def _broken(words: list[str], indent: str, end: str = "") -> list[str]:
    """Fills lines with words that must stay whole. `end` marks a line that continues."""
    lines = [indent + words[0]]
    for word in words[1:]:
        if len(f"{lines[-1]} {word}{end}") <= WIDTH:
            lines[-1] += " " + word
        else:
            lines[-1] += end
            lines.append(f"{indent}    {word}")
    return lines


def _indent_of(line: str) -> str:
    return line[: len(line) - len(line.lstrip())]


def code(text: str) -> Iterator[str]:
    """Wraps C. A comment that does not fit beside its code goes above it."""
    text = re.sub(r"/\*.*?\*/", lambda comment: re.sub(r"\n\s*(\* )?", " ", comment[0]), text, flags=re.S)
    for line in re.sub(r",\n {9,}", ", ", text).expandtabs(4).split("\n"):
        if len(line) <= WIDTH:
            yield line
            continue
        indent, (statement, *comment) = _indent_of(line), re.split(r"/\*|// ", line.removesuffix("*/"), maxsplit=1)
        if comment:
            *lines, last = _wrapped(comment[0].strip(), indent + "/* ", indent + " * ", WIDTH - len(" */"))
            yield from (*lines, last + " */")
        if statement.strip():
            yield from _broken(re.split(r"(?<=,) +|(?<= =) (?={)", statement.strip()), indent)


def commands(lines: Iterable[str]) -> Iterator[str]:
    """Wraps shell commands between their words. A comment that does not fit beside its command goes above it."""
    for line in re.sub(r"\\\n", "", textwrap.dedent("\n".join(lines))).split("\n"):
        if len(line) <= WIDTH:
            yield line
            continue
        command, _, comment = f" {line}".partition(" # ")
        yield from _wrapped(comment, "# ", "# ")
        if words := re.findall(r"""(?:'[^']*'|"[^"]*"|\S)+""", command):
            yield from _broken(words, _indent_of(line), " \\")


def table(lines: Iterable[str]) -> Iterator[str]:
    """Wraps the rows of a table or a list in their last column."""
    rows: list[tuple[str, str]] = []
    before = ""
    for line in lines:
        term = re.match(r" *- | *\S.{0,24}?  +| *", line)[0]
        if rows and len(before) >= _FULL_LINE and len(_indent_of(line)) >= len(rows[-1][0]) > 2:
            rows[-1] = rows[-1][0], f"{rows[-1][1]} {line.strip()}"
        else:
            rows.append((term, line[len(term) :]))
        before = line
    for term, text in rows:
        yield from _wrapped(text, term, " " * len(term)) or [""]

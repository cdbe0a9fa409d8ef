#!/usr/bin/env python3
"""
Proves that the emactl commands which messages suggest have their operands, because people paste them. It reads string
literals and the calls of emactl_command(), in C and in Python. Help texts and docstrings may name a command alone.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from typing import NamedTuple

import lint

PRODUCT = ("client/", "daemon/", "proto/")
# Their strings are documentation.
LEFT_OUT = ("client/docs/", "client/examples/", "client/emactl/explain/explain_reference.c", "daemon/core/config/")
# A command needs one option of each group. Its row does not say so, because it checks them when it runs.
NEEDED_OPTIONS = {
    "export": [("-o", "--output")],
    "merge": [("-o", "--output", "--dry-run")],
    "posthoc": [("--std",), ("-o", "--output", "--dry-run")],
    "publish": [("--like", "-L"), ("--to", "-T")],
    "apply": [("--to",)],
    "rollback": [("--step", "--aside", "--run", "--list")],
    "tune": [("--score",), ("--exec", "-x")],
}
# Stands for words that are only known at run time, which may be any options.
ANY = "..."

STRING = r'"(?:\\.|[^"\\\n])*"'
# The macros between adjacent literals are those of <inttypes.h>, or constants.
LITERALS = re.compile(rf"{STRING}(?:\s*(?:[A-Z]\w*\s*)?{STRING})*")
COMMENT = re.compile(rf"({STRING}|'(?:\\.|[^'\\\n])*')|/\*.*?\*/", re.S)
HELP = re.compile(
    r"^const struct command COMMAND_\w+ = \{.*?^\};|struct command_option \w+\[\] = \{.*?^\};", re.M | re.S
)
ROW = re.compile(r'^const struct command COMMAND_\w+ = \{\s*\.name = "(\w+)",(.*?)^\};', re.M | re.S)
C_CALL = re.compile(r'\bemactl_command\([^;"]*?"([^"]+)",\s*([^,]+),\s*(NULL)?')
SUGGESTED = re.compile(r"\bemactl (?:--socket \S+ )?([a-z]+\b[^'`#\n]*)")


class Command(NamedTuple):
    operand_count: int
    valued_options: set[str]


def commands_of(files: dict[str, str]) -> dict[str, Command]:
    """Reads from emactl's tables how many operands each command needs, and which of its options take a value."""
    found = {}
    for path, text in files.items():
        if path.startswith("client/emactl/commands/"):
            valued = {"--socket", "--timeout"}
            for name, letter in re.findall(r"""= \{"([a-z-]+)",\s*(?:'(\w)'|0),\s*\"""", text):
                valued |= {f"--{name}", f"-{letter}"}
            for name, row in ROW.findall(text):
                count = re.search(r"\.argument_count_min = (\d+)", row)
                found[name] = Command(int(count[1]) if count else 0, valued)
    return found


def lack_of(words: list[str], commands: dict[str, Command]) -> str:
    """Returns what the words after "emactl" lack, or ""."""
    name, *rest = words
    if name not in commands or "--help" in rest:
        return ""
    operand_count, remaining = 0, iter(rest)
    for word in remaining:
        if word in commands[name].valued_options and next(remaining, None) is None:
            return f"the value of {word}"
        operand_count += not word.startswith("-") and word != ANY
    if operand_count < commands[name].operand_count:
        return "an operand"
    given = {word.partition("=")[0] for word in rest}
    lacking = [group[0] for group in NEEDED_OPTIONS.get(name, []) if not given & {*group, ANY}]
    return " and ".join(lacking)


def in_text(text: str) -> list[list[str]]:
    return [found.split() for found in SUGGESTED.findall(text)]


def in_c(source: str) -> Iterator[tuple[int, list[str]]]:
    def blank(found: re.Match[str]) -> str:
        return "\n" * found[0].count("\n")

    code = HELP.sub(blank, COMMENT.sub(lambda found: found[1] or blank(found), source))
    for found in LITERALS.finditer(code):
        text = "".join(part[1:-1] for part in re.findall(STRING, found[0])).replace("\\n", "\n")
        for words in in_text(text):
            yield code.count("\n", 0, found.start()) + 1, words
    for found in C_CALL.finditer(code):
        operands = [] if found[2] == "NULL" else ["X"]
        yield code.count("\n", 0, found.start()) + 1, [*found[1].split(), *operands, *([] if found[3] else [ANY])]


def word_of(node: ast.expr) -> str:
    if isinstance(node, ast.Constant):
        return str(node.value)
    return ANY if isinstance(node, ast.Starred) else "X"


def of_python_call(call: ast.Call) -> list[str]:
    """Returns the words of emactl_command(variables, command, operands, *options)."""
    _, command, *rest = call.args
    operands = rest[0] if rest else ast.List(elts=[])
    if isinstance(operands, (ast.List, ast.Tuple)):
        words = ["X" for _ in operands.elts]
    else:
        words = ["X", "X"]
    return [*word_of(command).split(), *words, *map(word_of, rest[1:])]


def in_python(source: str) -> Iterator[tuple[int, list[str]]]:
    nodes = list(ast.walk(ast.parse(source)))
    skipped = {node.value for node in nodes if isinstance(node, ast.Expr)}
    skipped |= {part for node in nodes if isinstance(node, ast.JoinedStr) for part in node.values}
    for node in nodes:
        if isinstance(node, ast.Call) and ast.unparse(node.func).endswith("emactl_command"):
            yield node.lineno, of_python_call(node)
        elif isinstance(node, (ast.JoinedStr, ast.Constant)) and node not in skipped:
            text = "".join(map(word_of, node.values if isinstance(node, ast.JoinedStr) else [node]))
            is_help = text.count("\n") > 2
            yield from ((node.lineno, words) for words in in_text(text) if not is_help)


def check(files: dict[str, str]) -> list[str]:
    commands = commands_of(files)
    findings = []
    for path, text in files.items():
        is_source = path.startswith(PRODUCT) and path.endswith((".c", ".h", ".py")) and not path.startswith(LEFT_OUT)
        if not is_source or "emactl" not in text:
            continue
        for line, words in in_python(text) if path.endswith(".py") else in_c(text):
            if lack := lack_of(words, commands):
                findings.append(f"{path}:{line}: 'emactl {' '.join(words)}' lacks {lack}")
    return findings


if __name__ == "__main__":
    lint.main(
        [
            lint.Rule(
                "commands",
                check,
                {"daemon/planted.c": 'const char *text = "see \'emactl " "history\'";\n'},
                {"daemon/planted.c": "const char *text = \"use 'emactl remove %s --run'\";\n"},
                {"client/planted.c": "const char *text = \"use 'emactl export --from DIR -o FILE'\";\n"},
                {"client/planted.c": 'void f(void)\n{\n\temactl_command(emactl, "history", NULL, NULL);\n}\n'},
                {"client/planted.c": 'void f(void)\n{\n\temactl_command(emactl, "rollback", model, NULL);\n}\n'},
                {"client/planted.py": 'text = f"`emactl export {name}` saves it"\n'},
                {"client/planted.py": 'text = emactl_command(variables, "remove")\n'},
                {"client/planted.py": 'text = emactl_command(variables, "rollback", [name], "--run")\n'},
            )
        ]
    )

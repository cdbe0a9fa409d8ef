"""The examples of a page, as a program that runs them in the order in which they stand."""

from __future__ import annotations

import re
import textwrap
from decimal import Decimal
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
# A release's number, such as 0.6.0, is no fraction.
FRACTION = re.compile(r"(?<![\d.])-?\d+\.\d+(?:e[-+]?\d+)?(?!\.?\d)")

# What a page leaves to its readers.
YOURS = """
import torch
torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
opt = torch.optim.SGD(model.parameters(), lr=0.01)
loader = [torch.ones(1, 2)] * 1000

def train_step(batch):
    opt.zero_grad()
    model(batch).sum().backward()
    opt.step()

def validate(model):
    return model(loader[0]).item()
"""
# Runs the commands of a block in one shell.
SHELL = """
import subprocess, warnings

warnings.filterwarnings("ignore", "emad: .* slows the training down")  # depends on how busy the machine is
warnings.filterwarnings("ignore", "torch.distributed is (disabled|unavailable)")  # a distributed checkpoint of one process

def sh(text):
    subprocess.run(["sh", "-ec", text], check=True)
"""


def examples(page, heading=None):
    """Language and text of each example, of one section or of all."""
    return [block for block in blocks_of(page, heading) if block[0] != "output"]


def quoted(page, beginning):
    """The command in a page's text that begins so. Commands that delete or never return are in no block."""
    (command,) = re.findall(rf"`({re.escape(beginning)}[^`]*)`", (ROOT / page).read_text())
    return command


def upgrade_steps() -> dict[str, str]:
    """What the changelog tells its readers to do, by the change. Releases before 0.9.0 are left out."""
    text = (ROOT / "client/docs/changelog.md").read_text().partition("\n## Earlier releases")[0]
    return dict(re.findall(r"(?m)^\| (?!change \|)(.+?) \| (.+) \|$", text))


def upgrade_step(words: str) -> list[str]:
    """The code in the upgrade step of the only change that has these words. A test that takes the step calls this."""
    (step,) = (step for change, step in upgrade_steps().items() if words in change)
    return re.findall(r"`([^`]+)`", step)


def missing_output(page, heading, printed):
    """The lines that a page shows as output, and that were not printed.

    Fractions are compared too, unless the paragraph before the block says that the "numbers vary".
    """
    missing = []
    for before, text in re.findall(r"((?:.+\n)*)\s*```output\n((?s:.*?))```", section_of(page, heading)):
        varies = "numbers vary" in " ".join(before.split())
        shown = [line for line in text.splitlines() if line != "..."]
        missing += [line for line in shown if not any(is_same(line, other, varies) for other in printed.splitlines())]
    return missing


def is_same(shown: str, printed: str, varies: bool) -> bool:
    """Whether two lines agree. Another processor may change a fraction's last digit, or those after the fourth."""
    if FRACTION.sub("F", shown).split() != FRACTION.sub("F", printed).split():
        return False
    for expected, found in zip(map(Decimal, FRACTION.findall(shown)), map(Decimal, FRACTION.findall(printed))):
        last_digit = Decimal(1).scaleb(int(expected.as_tuple().exponent))
        if not varies and abs(found - expected) > max(last_digit, abs(expected) / 10_000):
            return False
    return True


def section_of(page: str, heading: str | None) -> str:
    text = (ROOT / page).read_text()
    if heading is None:
        return text
    level = heading.partition(" ")[0]
    return re.split(rf"\n#{{1,{len(level)}}} ", text.split(f"\n{heading}\n")[1])[0]


def blocks_of(page, heading):
    blocks = re.findall(r"```(\w+)\n(.*?)```", section_of(page, heading), re.S)
    return [(language, textwrap.dedent(block)) for language, block in blocks]


def program(before, blocks):
    return "\n".join([SHELL, before, *(text if language == "python" else f"sh({text!r})" for language, text in blocks)])

"""The examples of a page, as a program that runs them in the order in which they stand."""

import re
import textwrap
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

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


def missing_output(page, heading, printed):
    """The lines that a page shows as output, and that were not printed. Fractions may differ between processors."""

    def shape(line):
        return re.sub(r"-?\d+\.\d+(e-?\d+)?", "F", " ".join(line.split()))

    shown = [
        line
        for language, text in blocks_of(page, heading)
        if language == "output"
        for line in text.splitlines()
        if line != "..."
    ]
    return [line for line in shown if shape(line) not in map(shape, printed.splitlines())]


def blocks_of(page, heading):
    text = (ROOT / page).read_text()
    if heading is not None:
        level = heading.partition(" ")[0]
        text = re.split(rf"\n#{{1,{len(level)}}} ", text.split(f"\n{heading}\n")[1])[0]
    return [(language, textwrap.dedent(block)) for language, block in re.findall(r"```(\w+)\n(.*?)```", text, re.S)]


def program(before, blocks):
    return "\n".join([SHELL, before, *(text if language == "python" else f"sh({text!r})" for language, text in blocks)])

"""The order of background copies, backward passes and waits in a training on the CPU. No clock is read."""

import contextlib
import itertools
import sys
from unittest import mock

import torch
from emad import _library
from emad._ema.write_check import CHECKED_STEPS
from emad._push.background import Background

STEPS = CHECKED_STEPS + 5

_library.cpu_count = lambda: sys.maxsize  # As in conftest.py, which does that only in pytest's process.


@contextlib.contextmanager
def copies_overlap(count=STEPS - CHECKED_STEPS - 1):
    """Asserts that so many copies in the with block were not waited for until a backward pass had ended.

    The default is all that a training of STEPS steps can have: no pass follows its last update.
    """
    events = []
    push_later, wait_copied, backward = Background.push_later, Background.wait_copied, torch.autograd.backward

    def copy(background, *arguments):
        push_later(background, *arguments)
        events.append("copy")

    def wait(background, *arguments):
        events.extend(["wait"] * background.in_flight)
        wait_copied(background, *arguments)

    def backward_pass(*arguments, **options):
        backward(*arguments, **options)
        events.append("backward")

    background = mock.patch.multiple(Background, push_later=copy, wait_copied=wait)
    with background, mock.patch("torch.autograd.backward", backward_pass):
        yield
    assert list(itertools.pairwise(events)).count(("copy", "backward")) == count, events

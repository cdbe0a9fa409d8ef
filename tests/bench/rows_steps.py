"""
What an average adds to whole training steps: with one core training and the others free, as on a GPU host, and with all cores
training.

Models of the same weights are trained in turn: one without an EMA, one with PyTorch's foreach functions, and one with emad,
which copies the weights behind the next forward and backward pass if a core is idle. What a step takes beside others
depends on who gets a processor when; the note has what it takes of the processors' time, the daemon's included.

Without an idle core, the floor is a step that only copies the weights and averages them into other memory.
"""

from __future__ import annotations

import contextlib
import ctypes
import statistics
import time
from collections.abc import Callable, Iterator

import emad.torch
import torch
from stand import Daemon, Goal, Row, compared, rounds, seconds_of

LAYERS, STEPS = 24, 4
SIZES = ((1024, 128), (1024, 512), (2048, 128))  # width, which makes 25 or 100 M parameters, and batch
GOALS_ALL_CORES = Goal(most=1.06), Goal(most=1.06), Goal(most=1.1)  # for each size
GOAL_ONE_CORE, AIM_ONE_CORE = Goal(most=1.0), Goal(most=1.02)
FLOOR = "copy and triad"
M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3  # of mallopt(3)


@contextlib.contextmanager
def freed_memory_kept() -> Iterator[None]:
    """Otherwise glibc gives the gradients' memory back to the system in each step of one of the two models, whichever lies at the end of
    the heap. Getting it again takes a fifth of a step."""
    libc = ctypes.CDLL(None)
    libc.mallopt(M_MMAP_THRESHOLD, 32 << 20)
    libc.mallopt(M_TRIM_THRESHOLD, (2 << 30) - 1)
    try:
        yield
    finally:
        libc.mallopt(M_TRIM_THRESHOLD, 64 << 20)  # with the other one, where glibc's own rule ends


class Training:
    def __init__(self, width: int, batch: int):
        torch.manual_seed(0)
        layers = [layer for _ in range(LAYERS) for layer in (torch.nn.Linear(width, width), torch.nn.LayerNorm(width))]
        self.model = torch.nn.Sequential(*layers)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 1e-3)
        self.given = torch.randn(batch, width)

    def step(self, average: Callable[[], None]) -> None:
        self.optimizer.zero_grad()
        self.model(self.given).square().mean().backward()
        self.optimizer.step()
        average()


def foreach(training: Training) -> Callable[[], None]:
    weights = [parameter.detach() for parameter in training.model.parameters()]
    shadows = [weight.clone() for weight in weights]
    return lambda: torch._foreach_lerp_(shadows, weights, 1e-3)


def copy_and_triad(training: Training) -> Callable[[], None]:
    """The least that an average in another process needs: a copy of the weights, and a new version beside the old."""
    weights = [parameter.detach() for parameter in training.model.parameters()]
    stage, *slots = (torch.cat([weight.flatten() for weight in weights]) for _ in range(3))
    places = [part.view_as(weight) for part, weight in zip(stage.split([one.numel() for one in weights]), weights)]

    def average() -> None:
        torch._foreach_copy_(places, weights)
        torch.lerp(slots[0], stage, 1e-3, out=slots[1])
        slots.reverse()

    return average


PEERS = {"foreach": foreach, FLOOR: copy_and_triad, "no EMA": lambda _: lambda: None}


def floor(width: int, round_count: int, step: Row) -> Row:
    """`step` compares emad's step with one at the floor."""
    training = Training(width, 1)
    averages = copy_and_triad(training), foreach(training)
    measured = [[1e3 * seconds_of(average) for average in averages] for _ in range(round_count + 1)]
    ours, theirs = zip(*measured[1:])
    count = sum(parameter.numel() for parameter in training.model.parameters())
    title = f"the floor, a plain {FLOOR} of {count / 1e6:.0f} M parameters"
    row = compared("steps", title, "ms", ours, "in place", theirs)
    row.note = f"emad's step on all cores takes {step.ratio:.2f} times as long as a step at this floor"
    return row


def steps_measure(
    daemon: Daemon, training: Training, average: Callable[[], None], end: Callable[[], None]
) -> tuple[float, float]:
    """Milliseconds of a step, and of processors for it."""
    training.step(average)
    used, begun = time.process_time() + daemon.cpu_ns() / 1e9, time.perf_counter()
    for _ in range(STEPS):
        training.step(average)
    taken = time.perf_counter() - begun
    end()
    return 1e3 * taken / STEPS, 1e3 * (time.process_time() + daemon.cpu_ns() / 1e9 - used) / STEPS


@contextlib.contextmanager
def threads(wanted: int) -> Iterator[None]:
    count = torch.get_num_threads()
    torch.set_num_threads(wanted)
    try:
        yield
    finally:
        torch.set_num_threads(count)


def whole_steps(
    daemon: Daemon, width: int, batch: int, round_count: int, goals: dict[str, Goal | None], non_blocking: bool = False
) -> list[Row]:
    """A row for each of the peers in `goals`."""
    averaged, trainings = Training(width, batch), {peer: Training(width, batch) for peer in goals}
    updates = {peer: PEERS[peer](training) for peer, training in trainings.items()}
    optimizer, client = averaged.optimizer, daemon.client
    with emad.torch.ModelEMA(averaged.model, optimizer=optimizer, non_blocking=non_blocking, client=client) as ema:

        def measure() -> dict[str, tuple[float, float]]:
            found = {peer: steps_measure(daemon, trainings[peer], updates[peer], lambda: None) for peer in goals}
            return {**found, "emad": steps_measure(daemon, averaged, lambda: ema.update(averaged.model), ema.flush)}

        measure()  # not counted: in the first steps PyTorch gets its memory for gradients from the system
        measured = [measure() for _ in rounds(round_count, 120)]
    daemon.client.remove(ema.name)
    count = sum(parameter.numel() for parameter in averaged.model.parameters())
    title = (
        f"{'one core' if 'no EMA' in goals else 'all cores'} training, {count / 1e6:.0f} M parameters, batch of {batch}"
    ) + ", non_blocking=True" * non_blocking
    taken, used = zip(*(one["emad"] for one in measured))
    found = []
    for peer, goal in goals.items():
        taken_there, used_there = zip(*(one[peer] for one in measured))
        found.append(compared("steps", title, "ms", taken, peer, taken_there, goal))
        found[-1].note = f"CPU time {statistics.median(used):.0f} ms, {peer} {statistics.median(used_there):.0f} ms"
    return found


def rows(quick: bool) -> list[Row]:
    sizes = ((256, 64),) if quick else SIZES
    with Daemon() as daemon, freed_memory_kept():
        with threads(1):
            count, goals = 2 if quick else 31, {"foreach": GOAL_ONE_CORE, "no EMA": AIM_ONE_CORE}
            found = whole_steps(daemon, *sizes[0], count, {**goals, "no EMA": None})
            found += whole_steps(daemon, *sizes[0], count, goals, non_blocking=True)
        round_count = 2 if quick else 31
        found += whole_steps(daemon, *sizes[0], round_count, {"foreach": GOALS_ALL_CORES[0], FLOOR: None})
        found.append(floor(sizes[0][0], round_count, found[-1]))
        for size, goal in zip(sizes[1:], GOALS_ALL_CORES[1:]):
            found += whole_steps(daemon, *size, round_count, {"foreach": goal})
        return found

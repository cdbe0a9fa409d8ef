"""
What an average adds to whole training steps that keep all processors busy.

Two models of the same weights are trained in turn: one is averaged by PyTorch's foreach functions in the process, one by emad,
which copies the weights behind the next forward and backward pass. What a step takes beside others depends on who gets a
processor when; the note has what it takes of the processors' time, the daemon's included.
"""

import contextlib
import ctypes
import statistics
import time
from collections.abc import Callable, Iterator

import emad.torch
import torch
from stand import Daemon, Goal, Row, compared, rounds

LAYERS, STEPS = 24, 4
SIZES = ((1024, 128), (1024, 512), (2048, 128))  # width, which makes 25 or 100 M parameters, and batch
GOAL = Goal(most=1.05)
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


def steps_measure(daemon: Daemon, training: Training, average: Callable[[], None], end: Callable[[], None]) -> tuple[float, float]:
    """Milliseconds of a step, and of processors for it."""
    training.step(average)
    used, begun = time.process_time() + daemon.cpu_ns() / 1e9, time.perf_counter()
    for _ in range(STEPS):
        training.step(average)
    taken = time.perf_counter() - begun
    end()
    return 1e3 * taken / STEPS, 1e3 * (time.process_time() + daemon.cpu_ns() / 1e9 - used) / STEPS


def whole_steps(daemon: Daemon, width: int, batch: int, round_count: int) -> Row:
    own, averaged = Training(width, batch), Training(width, batch)
    by_foreach = foreach(own)
    with emad.torch.ModelEMA(averaged.model, optimizer=averaged.optimizer, client=daemon.client) as ema:

        def measure() -> tuple[tuple[float, float], tuple[float, float]]:
            there = steps_measure(daemon, own, by_foreach, lambda: None)
            return steps_measure(daemon, averaged, lambda: ema.update(averaged.model), ema.flush), there

        measure()  # not counted: in the first steps PyTorch gets its memory for gradients from the system
        here, there = zip(*[measure() for _ in rounds(round_count, 60)])
    daemon.client.remove(ema.name)
    count = sum(parameter.numel() for parameter in own.model.parameters())
    (taken, used), (taken_there, used_there) = zip(*here), zip(*there)
    row = compared(
        "trainer", f"whole step, {count / 1e6:.0f} M parameters, batch of {batch}", "ms", taken, "foreach", taken_there, GOAL
    )
    row.note = f"of processors' time: {statistics.median(used):.3g} ms, foreach {statistics.median(used_there):.3g} ms"
    return row


def rows(quick: bool) -> list[Row]:
    with Daemon() as daemon, freed_memory_kept():
        return [whole_steps(daemon, *size, 2 if quick else 5) for size in (((256, 64),) if quick else SIZES)]

#!/usr/bin/env python3
"""Measures what an EMA costs real trainings on a CUDA GPU, and prints tables in Markdown. `make check-gpu` runs it.

    make && tests/bench/measure_gpu.py                # about ten minutes, with an interpreter that has PyTorch for CUDA
    tests/bench/measure_gpu.py YOLO11n policy         # only these
    tests/bench/measure_gpu.py --tiny                 # tries whether it runs; the figures mean nothing

It needs timm, and for their trainings ultralytics, diffusers, transformers and peft. A training is left out, and
named, if its library is missing or the GPU is too small. Nothing else should use the GPU or the CPUs meanwhile.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import gc
import importlib.util
import logging
import os
import statistics
import sys
import textwrap
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import torch

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "client" / "python"), str(ROOT / "tests" / "python")]

import emad.torch
from gpu_trainings import TRAININGS, Training
from stand import RESULTS, Daemon, processor_name, seconds_of

MARKS = ("<!-- gpu: begin -->\n", "<!-- gpu: end -->\n")
FEW_CPUS = 4
ON_FEW_CPUS = f"emad on {FEW_CPUS} CPUs"
DECAY = 0.9999


@dataclasses.dataclass(frozen=True)
class Effort:
    settling_steps: int = 12  # By then emad has checked the promise of non_blocking=True, and has all its stages.
    lead_steps: int = 3  # These fill the queues before a round is timed, so that a backlog cannot hide in them.
    round_steps: int = 5
    round_seconds: float = 0.25
    seconds: float = 2.5  # Rounds are repeated for so long.


@dataclasses.dataclass
class Costs:
    """What one EMA costs one training. The pairs are without and with loss.item() in each step."""

    bare_ms: list[float]
    ratios: list[float]
    peak_mib: float
    start_seconds: float
    read_seconds: float | None


class Streamed:
    """An EMA in pinned memory that passes through the GPU at each update, as with torchtitan's offloading."""

    GROUP_BYTES = 128 << 20

    def __init__(self, training: Training):
        self._stream = torch.cuda.Stream()
        self._groups: dict[int, tuple[list[torch.Tensor], list[torch.Tensor]]] = {}
        offset = 0
        for weight in map(torch.Tensor.detach, training.trained):
            weights, averages = self._groups.setdefault(offset // self.GROUP_BYTES, ([], []))
            weights.append(weight)
            averages.append(torch.empty_like(weight, device="cpu", pin_memory=True).copy_(weight))
            offset += weight.nbytes

    def update(self, _model: torch.nn.Module) -> None:
        training = torch.cuda.current_stream()
        self._stream.wait_stream(training)
        with torch.cuda.stream(self._stream):
            for number, (weights, averages) in enumerate(self._groups.values(), 1):
                uploaded = [average.cuda(non_blocking=True) for average in averages]
                torch._foreach_lerp_(uploaded, weights, 1 - DECAY)
                if number == len(self._groups):  # The weights have been read, so the last download may overlap.
                    training.wait_stream(self._stream)
                for average, value in zip(averages, uploaded):
                    average.copy_(value, non_blocking=True)


def restrict(cpus: Iterable[int]) -> None:
    """Sets the affinity of all threads of this process. Those that they start inherit it, and so does a daemon."""
    for thread in os.listdir("/proc/self/task"):
        with contextlib.suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), cpus)


@contextlib.contextmanager
def of_emad(training: Training, cpu_count: int | None = None, **options: Any) -> Iterator[Callable[[], Any]]:
    cpus, made = sorted(os.sched_getaffinity(0)), []

    def make() -> Any:
        settings = {"name": "bench", "url": daemon.url, "resume": "never"}
        made.append(emad.torch.ModelEmaV3(training.model, DECAY, **settings, **options))
        return made[0]

    restrict(cpus[:cpu_count])
    try:
        with Daemon(slots=None) as daemon:
            yield make
            with made.pop() as ema:
                ema.flush()
                facts = daemon.client.show("bench")
                if facts["lost"] or facts["refused"]:
                    raise RuntimeError(f"updates are missing from the EMA, so its times mean nothing: {facts}")
    finally:
        restrict(cpus)


def of_timm(training: Training) -> Any:
    from timm.utils import ModelEmaV3

    return ModelEmaV3(training.model, DECAY)


# Each context gives a function that creates the EMA.
EMAS: dict[str, Callable[[Training], contextlib.AbstractContextManager[Callable[[], Any]]]] = {
    "emad": of_emad,
    "non_blocking": lambda training: of_emad(training, optimizer=training.optimizer, non_blocking=True),
    ON_FEW_CPUS: lambda training: of_emad(training, FEW_CPUS),
    "timm": lambda training: contextlib.nullcontext(lambda: of_timm(training)),
    "streamed": lambda training: contextlib.nullcontext(lambda: Streamed(training)),
}


def train(training: Training, ema: Any, count: int, reads_loss: bool = False) -> list[float]:
    """Makes `count` steps, and returns the milliseconds on the GPU's clock from the start to the end of each."""
    began, ends = torch.cuda.Event(enable_timing=True), [torch.cuda.Event(enable_timing=True) for _ in range(count)]
    began.record()
    for end in ends:
        training.optimizer.zero_grad()
        with torch.autocast("cuda", torch.bfloat16):
            loss = training.loss(training.model)
        loss.backward()
        training.optimizer.step()
        if ema is not None:
            ema.update(training.model)
        if reads_loss:
            loss.item()
        end.record()
    torch.cuda.synchronize()
    return [began.elapsed_time(end) for end in ends]


def compare(training: Training, ema: Any, reads_loss: bool, effort: Effort, step_ms: float) -> tuple[float, float]:
    """Alternates rounds without and with updates. Returns the step without them in ms, and the ratio, as medians."""
    count = max(effort.round_steps, round(effort.round_seconds * 1e3 / step_ms))

    def timed(updated: Any) -> float:
        ends = train(training, updated, effort.lead_steps + count, reads_loss)
        if hasattr(updated, "flush"):
            updated.flush()
        return max(ends[-1] - ends[effort.lead_steps - 1], 1e-3) / count

    bare, ratios, deadline = [], [], time.monotonic() + effort.seconds
    while not ratios or time.monotonic() < deadline:
        bare.append(timed(None))
        ratios.append(timed(ema) / bare[-1])
    return statistics.median(bare), statistics.median(ratios)


def peak_mib(training: Training, ema: Any) -> float:
    torch.cuda.reset_peak_memory_stats()
    train(training, ema, 2)
    return torch.cuda.max_memory_allocated() / 2**20


def validate(training: Training, ema: Any) -> float:
    """Runs the averaged module, and returns how many seconds it took to get its weights."""

    def read() -> None:
        torch.stack([weight.sum().float() for weight in ema.module.parameters()]).cpu()

    with torch.no_grad(), torch.autocast("cuda", torch.bfloat16):
        seconds = seconds_of(read)
        training.loss(ema.module).item()
    return seconds


def measure(training: Training, name: str, effort: Effort) -> Costs:
    gc.collect()
    bare_mib, step_ms = peak_mib(training, None), train(training, None, 1)[0]
    with EMAS[name](training) as make:
        began = time.perf_counter()
        ema = make()
        train(training, ema, 2)
        start_seconds = max(0.0, time.perf_counter() - began - 2 * step_ms / 1e3)
        train(training, ema, effort.settling_steps - 2)
        bare_ms, ratios = zip(*(compare(training, ema, reads_loss, effort, step_ms) for reads_loss in (False, True)))
        train(training, ema, 1)
        read_seconds = None if isinstance(ema, Streamed) else validate(training, ema)
        return Costs(list(bare_ms), list(ratios), peak_mib(training, ema) - bare_mib, start_seconds, read_seconds)


@dataclasses.dataclass
class Result:
    name: str
    trained_count: int
    costs: dict[str, Costs]

    @property
    def first(self) -> Costs:
        return next(iter(self.costs.values()))


def measure_all(name: str, emas: Sequence[str], effort: Effort, is_tiny: bool) -> Result:
    torch.manual_seed(0)
    with torch.device("cuda"):
        training = TRAININGS[name](is_tiny)
    train(training, None, effort.lead_steps)
    result = Result(name, sum(weight.numel() for weight in training.trained), {})
    for ema in emas:
        result.costs[ema] = measure(training, ema, effort)
        print(f"{name}, {ema}: {result.costs[ema]}", file=sys.stderr, flush=True)
    return result


def table(titles: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    return "\n".join(f"| {' | '.join(cells)} |" for cells in (titles, ["---"] * len(titles), *rows))


def step_table(results: Sequence[Result], emas: Sequence[str]) -> str:
    def cells(result: Result, mode: int) -> list[str]:
        step_ms = statistics.median(costs.bare_ms[mode] for costs in result.costs.values())
        return [
            result.name + ("", ", `item()`")[mode],
            f"{result.trained_count / 1e6:,.0f}",
            f"{step_ms:.1f}",
            f"{result.trained_count / step_ms / 1e6:.1f}",
            *(f"{costs.ratios[mode]:.3f}" for costs in result.costs.values()),
        ]

    rows = [(result, mode) for result in results for mode in (0, 1)]
    rows.sort(key=lambda row: -row[0].first.ratios[row[1]])
    return table(["training", "M parameters", "step, ms", "G parameters/s", *emas], (cells(*row) for row in rows))


def memory_table(results: Sequence[Result], emas: Sequence[str]) -> str:
    def cell(costs: Costs) -> str:
        read = "" if costs.read_seconds is None else f", {costs.read_seconds:.2f} s"
        return f"{round(costs.peak_mib):,} MiB, {costs.start_seconds:.2f} s{read}"

    shown = [ema for ema in emas if ema != ON_FEW_CPUS]
    ranked = sorted(results, key=lambda result: -max(result.first.ratios))
    return table(["training", *shown], ([one.name, *(cell(one.costs[ema]) for ema in shown)] for one in ranked))


def copy_rate(byte_count: int) -> float:
    """In GB/s, from the GPU to pinned memory."""
    here = torch.zeros(byte_count, dtype=torch.uint8, device="cuda")
    there = torch.empty(byte_count, dtype=torch.uint8, pin_memory=True)
    return byte_count / min(seconds_of(lambda: there.copy_(here)) for _ in range(5)) / 1e9


def report(results: Sequence[Result], emas: Sequence[str], left_out: Sequence[str], is_tiny: bool) -> str:
    about = (
        f"{torch.cuda.get_device_name()}, {processor_name()} with {len(os.sched_getaffinity(0))} CPUs, PyTorch "
        f"{torch.__version__}. The GPU copies {copy_rate(1 << (20 if is_tiny else 28)):.0f} GB/s to the host. Each "
        "EMA's column is its step over the step without an EMA, as the median of alternating rounds."
    )
    memory = (
        "Each cell has what an EMA adds to the peak of GPU memory after a validation of the averaged module, the time "
        "that it adds to the start, and the time of the first read of that module's weights."
    )
    parts = [textwrap.fill(about, 120), step_table(results, emas), textwrap.fill(memory, 120)]
    return "\n\n".join([*parts, memory_table(results, emas), "\n".join(left_out)]).rstrip() + "\n"


def write(page: Path, text: str) -> None:
    head, rest = page.read_text().split(MARKS[0])
    page.write_text(head + MARKS[0] + text + MARKS[1] + rest.split(MARKS[1])[1])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("trainings", nargs="*", metavar="TRAINING", help=f"of {', '.join(TRAININGS)}; default: all")
    parser.add_argument("--emas", nargs="+", choices=EMAS, default=list(EMAS), help="rows are sorted by the first")
    parser.add_argument("--seconds", type=float, default=Effort.seconds, help="for each ratio; default: %(default)s")
    parser.add_argument("--tiny", action="store_true", help="tiny models and few steps")
    parser.add_argument(
        "--write", nargs="?", type=Path, const=RESULTS, metavar="PAGE", help="replaces the tables in RESULTS.md"
    )
    given = parser.parse_args()
    if unknown := set(given.trainings) - set(TRAININGS):
        parser.error(f"there is no training {unknown.pop()}; there are {', '.join(TRAININGS)}")
    if os.environ.get("EMAD_TEST_DEVICE") == "emulated":
        importlib.import_module("emulated_cuda").load()
    if not torch.cuda.is_available() or not importlib.util.find_spec("timm"):
        parser.error(f"{sys.executable} needs timm, and a PyTorch that finds a CUDA GPU")
    warnings.simplefilter("ignore", emad.PerformanceWarning)  # The tables say that more exactly.
    logging.getLogger("emad").setLevel(logging.ERROR)
    effort = Effort(2, 1, 1, 0, 0) if given.tiny else Effort(seconds=given.seconds)
    results, left_out = [], []
    for name in given.trainings or TRAININGS:
        try:
            results.append(measure_all(name, given.emas, effort, given.tiny))
        except (ModuleNotFoundError, torch.OutOfMemoryError) as error:
            left_out.append(f"- {name} was left out: {str(error).partition('.')[0]}.")
        gc.collect()
        torch.cuda.empty_cache()
    text = report(results, given.emas, left_out, given.tiny)
    print(text, end="")
    if given.write:
        write(given.write, text)


if __name__ == "__main__":
    main()

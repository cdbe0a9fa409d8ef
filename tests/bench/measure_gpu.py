#!/usr/bin/env python3
"""
Measures on a GPU what an EMA costs the training, in about three minutes. Prints tables in Markdown. `make check-gpu` runs it.

    make && tests/bench/measure_gpu.py                       # with an interpreter that has PyTorch for the GPU
    tests/bench/measure_gpu.py --parameters 1e8 --seconds 5  # shorter
    tests/bench/measure_gpu.py --device simulated --parameters 1e5 --seconds 0.2  # tries whether it runs

The model takes 16 bytes of device memory for each parameter, and an EMA on the device 4 more. The measurement's own daemon needs up to
20 bytes of host memory for each. Nothing else should use the GPU meanwhile.

First table: how long pinning takes, and how fast copies to the host are.
Second table: a step with update(), without and with loss.item() right after it, and the peak of device memory beyond the training's.
Last line: whether a snapshot differed from the weights at the time of update(), although the training continued at once.
"""

from __future__ import annotations

import argparse
import importlib
import mmap
import platform
import sys
import time
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import torch

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT / "client" / "python"), str(ROOT / "tests" / "python")]

import emad.torch
from emad._device.accelerator import page_lock, page_unlock
from stand import Daemon

LAYERS = 8
WARMUP_STEPS = 32  # by then every="auto" is chosen
PAGE_BYTES = 4096
COPY_BYTES_MAX = 4 << 30


def row(*cells: Any) -> None:
    print(
        "| " + " | ".join(f"{cell:.3g}" if isinstance(cell, float) else str(cell) for cell in cells) + " |", flush=True
    )


def table(*titles: str) -> None:
    print()
    row(*titles)
    row(*["---"] * len(titles))


# ---- ways to the host ------------------------------------------------------------------------------------------------


def gigabytes_per_second(host: torch.Tensor, device: torch.device) -> float:
    source = torch.zeros(host.numel(), dtype=torch.uint8, device=device)
    best = float("inf")
    for _ in range(5):
        torch.accelerator.synchronize()
        begin = time.perf_counter()
        host.copy_(source, non_blocking=True)
        torch.accelerator.synchronize()
        best = min(best, time.perf_counter() - begin)
    return host.numel() / best / 1e9


def ways_to_the_host(device: torch.device, parameters: int) -> None:
    byte_count = -(-min(4 * parameters, COPY_BYTES_MAX) // PAGE_BYTES) * PAGE_BYTES
    table("memory for copies to the host", "page-locking, s/GB", "GB/s")
    shared = mmap.mmap(-1, byte_count)  # shared and anonymous: memory of the same kind as a stage's
    host = torch.frombuffer(shared, dtype=torch.uint8)
    host.zero_()
    row("pageable", "-", gigabytes_per_second(host, device))
    begin = time.perf_counter()
    is_locked = page_lock(device, host.data_ptr(), byte_count)
    seconds = time.perf_counter() - begin
    if is_locked:
        row("shared, page-locked (emad)", seconds / byte_count * 1e9, gigabytes_per_second(host, device))
        page_unlock(device, host.data_ptr())
    else:
        row("shared, page-locked (emad)", "refused", "-")
    begin = time.perf_counter()
    pinned = torch.empty(byte_count, dtype=torch.uint8, pin_memory=True)
    seconds = time.perf_counter() - begin
    row("torch.empty(pin_memory=True)", seconds / byte_count * 1e9, gigabytes_per_second(pinned, device))


# ---- training --------------------------------------------------------------------------------------------------------


class Training:
    """Steps of a model of linear layers."""

    def __init__(self, device: torch.device, parameters: int, batch: int):
        width = max(8, int((parameters / LAYERS) ** 0.5))
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(*[torch.nn.Linear(width, width) for _ in range(LAYERS)]).to(device)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-4)
        self.batch = torch.randn(batch, width).to(device)

    def step(self) -> torch.Tensor:
        self.optimizer.zero_grad()
        loss = self.model(self.batch).square().mean()
        loss.backward()
        self.optimizer.step()
        return loss.detach()


class InProcess:
    """An EMA as training scripts keep it: on the device, or on the CPU with blocking copies, as timm's device="cpu" does."""

    def __init__(self, training: Training, device: Any):
        self._shadows = [parameter.detach().to(device, copy=True) for parameter in training.model.parameters()]

    def update(self, model: torch.nn.Module) -> None:
        weights = [parameter.detach().to(self._shadows[0].device) for parameter in model.parameters()]
        torch._foreach_lerp_(self._shadows, weights, 1e-4)


def averages(daemon: Daemon, device: torch.device) -> Iterator[tuple[str, Callable[[Training], Any]]]:
    def of_emad(training: Training, **options: Any) -> Any:
        return emad.torch.ModelEMA(training.model, decay=0.9999, resume="never", url=daemon.url, **options)

    def overlapping(training: Training, **options: Any) -> Any:
        return of_emad(training, optimizer=training.optimizer, non_blocking=True, **options)

    yield "none", lambda _: None
    yield "on the device", lambda training: InProcess(training, device)
    yield "on the CPU, blocking", lambda training: InProcess(training, "cpu")
    yield "emad", lambda training: of_emad(training, optimizer=training.optimizer)
    yield "emad, non_blocking=True", overlapping
    yield 'emad, non_blocking=True, every="auto"', lambda training: overlapping(training, every="auto")


def step_ms(training: Training, average: Any, seconds: float, *, reads_loss: bool, steps: int = 3) -> float:
    """Trains for at least so long and so many steps."""
    torch.accelerator.synchronize()
    begin, count, before = time.perf_counter(), 0, None
    while time.perf_counter() - begin < seconds or count < steps:
        loss = training.step()
        if average is not None:
            average.update(training.model)
        if reads_loss:
            loss.item()
        elif before is not None:
            before.synchronize()  # the host stays one step ahead, and not hundreds
        before, count = torch.accelerator.current_stream().record_event(), count + 1
    torch.accelerator.current_stream().synchronize()
    return (time.perf_counter() - begin) / count * 1e3


def wrong_count(training: Training, daemon: Daemon) -> int:
    """Of ten snapshots, with steps right after update()."""
    wrong = 0
    with emad.torch.ModelEMA(
        training.model,
        schedule="constant:decay=0",
        optimizer=training.optimizer,
        non_blocking=True,
        name="checked",
        url=daemon.url,
        resume="never",
    ) as ema:
        for _ in range(10):
            training.step()
            wanted = [parameter.detach().clone() for parameter in training.model.parameters()]
            ema.update(training.model)
            training.step()
            ema.flush()
            with daemon.client.view("checked") as view:
                found = [view.tensor(name) for name, _ in training.model.named_parameters()]
                wrong += any(not torch.equal(one, other.cpu()) for one, other in zip(found, wanted))
    return wrong


def peak_mib() -> float:
    """Of allocated device memory since the last call."""
    torch.accelerator.synchronize()
    peak = torch.accelerator.max_memory_allocated()
    torch.accelerator.reset_peak_memory_stats()
    return peak / 2**20


def trainings(training: Training, seconds: float) -> None:
    device, count = training.batch.device, sum(parameter.numel() for parameter in training.model.parameters())
    step_ms(training, None, 0, reads_loss=True)
    peak_mib()
    resting = peak_mib()
    step_ms(training, None, 0, reads_loss=False)
    stepping = peak_mib()
    table(
        f"EMA of {count / 1e6:.3g} M parameters",
        "step, ms",
        "with item(), ms",
        "training, MiB",
        "swap for validation, MiB",
        "every",
    )
    with Daemon() as daemon, warnings.catch_warnings(record=True) as caught:
        for name, make in averages(daemon, device):
            average = make(training)
            step_ms(training, average, 0, reads_loss=False, steps=WARMUP_STEPS)
            times = [step_ms(training, average, seconds, reads_loss=reads_loss) for reads_loss in (False, True)]
            cells: list[Any] = [round(peak_mib() - stepping), "-", "-"]
            if isinstance(average, emad.torch.ModelEMA):
                with average, average.average_parameters(training.model):
                    cells[1:] = round(peak_mib() - resting), average.every
                daemon.client.remove(average.name)
            row(name, *times, *cells)
            del average
            peak_mib()
        print(f"\nWrong snapshots: {wrong_count(training, daemon)} of 10")
    for warning in caught:
        print(f"\nWarning: {warning.message}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument(
        "--device", help="the accelerator that PyTorch finds; simulated or emulated: those of the tests"
    )
    parser.add_argument("--parameters", type=float, default=5e8)
    parser.add_argument("--batch", type=int, default=2048, help="rows, which decide how long a step takes")
    parser.add_argument("--seconds", type=float, default=10, help="for each figure")
    given = parser.parse_args()
    is_real = given.device not in ("simulated", "emulated")
    if not is_real:
        importlib.import_module("simulated_device" if given.device == "simulated" else "emulated_cuda").load()
    found = torch.accelerator.current_accelerator(check_available=True)
    if found is None:
        parser.error("PyTorch finds no accelerator here")
    device = torch.device(given.device if given.device and is_real else found)
    name = getattr(getattr(torch, device.type), "get_device_name", lambda: device.type)()
    print(
        f"{name}, {platform.processor() or platform.machine()}, Linux {platform.release()}, PyTorch {torch.__version__}"
    )
    if not is_real:
        print(f"\nThis device is {given.device}: the figures say nothing.")
    parameters = int(given.parameters)
    ways_to_the_host(device, parameters)
    trainings(Training(device, parameters, given.batch), given.seconds)


if __name__ == "__main__":
    main()

"""
What it costs if the training itself needs the average in each step: a teacher that answers beside the model.

An average in the process is changed where it lies. With emad each step waits for the average, and copies it back.
"""

import copy
from collections.abc import Callable

import emad.torch
import torch
from rows_steps import Training, steps_measure
from stand import Daemon, Row, compared, rounds

SIZES = ((1024, 128), (1024, 512))  # width and batch, as in rows_steps.py


def in_process(training: Training) -> Callable[[], None]:
    teacher = copy.deepcopy(training.model).requires_grad_(False)
    weights, shadows = ([parameter.detach() for parameter in one.parameters()] for one in (training.model, teacher))

    def average() -> None:
        torch._foreach_lerp_(shadows, weights, 1e-3)
        with torch.no_grad():
            teacher(training.given)

    return average


def with_teacher(daemon: Daemon, width: int, batch: int, round_count: int) -> Row:
    own, averaged = Training(width, batch), Training(width, batch)
    there_average = in_process(own)
    with emad.torch.ModelEMA(averaged.model, optimizer=averaged.optimizer, client=daemon.client) as ema:
        teacher = ema.ema

        def average() -> None:
            ema.update(averaged.model)
            with torch.no_grad():
                teacher(averaged.given)

        here, there = [], []
        for _ in rounds(round_count, 60):
            there.append(steps_measure(daemon, own, there_average, lambda: None)[0])
            here.append(steps_measure(daemon, averaged, average, ema.flush)[0])
    daemon.client.remove(ema.name)
    count = sum(parameter.numel() for parameter in own.model.parameters())
    return compared(
        "teacher",
        f"step with a teacher, {count / 1e6:.0f} M parameters, batch of {batch}",
        "ms",
        here,
        "foreach",
        there,
    )


def rows(quick: bool) -> list[Row]:
    with Daemon() as daemon:
        return [with_teacher(daemon, *size, 2 if quick else 5) for size in (((256, 64),) if quick else SIZES)]

"""
Whole training steps while readers hold versions and sleep, and the daemon writes a checkpoint to a slow disk.

One core trains. The peer is the same training on the same daemon, without readers or a checkpoint.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import time

import emad.torch
from rows_steps import Training, freed_memory_kept, steps_measure, threads
from stand import BUILD, Daemon, Goal, Row, compared, rounds

READER_COUNTS = (0, 1, 2, 5)
GOAL = Goal(most=1.02)
SLOW_DISK = "checkpoint-bandwidth=64K\n"


class Job:
    def __init__(self, daemon: Daemon, name: str, width: int) -> None:
        self.daemon, self.training = daemon, Training(width, 128)
        model, optimizer = self.training.model, self.training.optimizer
        self.ema = emad.torch.ModelEMA(model, optimizer=optimizer, client=daemon.client, name=name)
        self.step_ms()  # In its first steps a training gets its memory.

    def step_ms(self) -> float:
        def update() -> None:
            self.ema.update(self.training.model)

        return steps_measure(self.daemon, self.training, update, self.ema.flush)[0]


def lift_disk_limit(daemon: Daemon) -> None:
    settings = daemon.folder / "emad.conf"
    settings.write_text(settings.read_text().replace(SLOW_DISK, ""))
    os.kill(daemon.pid, signal.SIGHUP)


def rows(quick: bool) -> list[Row]:
    found, width = [], 256 if quick else 1024
    with contextlib.ExitStack() as stack:
        daemon = stack.enter_context(Daemon(slots=None, keeps=True, more=SLOW_DISK))
        stack.enter_context(freed_memory_kept())
        stack.enter_context(threads(1))
        read, alone = Job(daemon, "read", width), Job(daemon, "alone", width)
        for job in (read, alone):
            stack.callback(job.ema.close)
        writing = subprocess.Popen([BUILD / "emactl", "checkpoint", "read", "--quiet", "--socket", daemon.url])
        stack.callback(writing.wait)
        stack.callback(lift_disk_limit, daemon)
        while not daemon.client.show("read")["checkpoint"]["writing"]:
            time.sleep(0.01)
        views = []
        for count in READER_COUNTS:
            read.step_ms()
            while len(views) < count:
                views.append(stack.enter_context(daemon.client.view("read")))
                read.step_ms()
            ours, theirs = zip(*((read.step_ms(), alone.step_ms()) for _ in rounds(2 if quick else 31, 120)))
            title = f"{count} sleeping reader{'' if count == 1 else 's'} during a checkpoint"
            found.append(compared("readers", title, "ms", ours, "alone", theirs, GOAL))
        if writing.poll() is not None:
            raise RuntimeError("the checkpoint has ended before the measurement")
    return found

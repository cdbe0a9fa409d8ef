"""The commands that compare, prune and copy the runs of a sweep."""

from __future__ import annotations

import shutil
import subprocess

import numpy as np
from stand import BUILD, Daemon, Goal, Row, compared, seconds_of


def train(daemon: Daemon, name: str, size: int, losses: tuple[float, ...]) -> None:
    weights = {"w": np.ones(size, np.float32)}
    with daemon.client.trainer(name, weights, attributes={"lr": 0.1, "seed": 1}) as trainer:
        for step, loss in enumerate(losses, 1):
            trainer.push(step, weights, wait=True)
            with daemon.client.view(name) as view:
                view.score(loss=loss, accuracy=1 - loss)
    daemon.client.checkpoint(name)


def seconds(*command: object) -> float:
    return seconds_of(lambda: subprocess.run(list(map(str, command)), check=True, stdout=subprocess.DEVNULL))


def list_rows(count: int, round_count: int) -> list[Row]:
    with Daemon(keeps=True, limits="models-max=10000\n") as daemon:
        for number in range(count):
            train(daemon, f"sweep/{number}", 8, (number % 97 / 100, 1))
        daemon.die()
        daemon.come_back()
        emactl = (BUILD / "emactl", "-s", daemon.url)
        watch = ("watch", "sweep/*", "--all", "--until-end", "-q", "--score", "loss", "--exec", "false")
        commands = (("list",), ("list", "sweep/*", "--sort", "loss"), ("prune", "sweep/*", "--dry-run"), watch)
        seconds(*emactl, "list")
        plain, *others = zip(*([1000 * seconds(*emactl, *one) for one in commands] for _ in range(round_count)))
    goals = {"`list --sort`": 2, "`prune --dry-run`": 2, "an idle `watch --all`": 3}
    return [
        compared("sweep", f"{title} of {count:,} runs", "ms", times, "`list`", plain, Goal(most=most))
        for (title, most), times in zip(goals.items(), others)
    ]


def copy_row(size: int, round_count: int) -> Row:
    copies, peers = [], []
    with Daemon(keeps=True) as daemon:
        train(daemon, "net", size, (1, 2))
        seconds(BUILD / "emactl", "-s", daemon.url, "prune", "net")
        target = daemon.folder / "copy"
        for _ in range(round_count):
            copies.append(seconds(BUILD / "emactl", "-s", daemon.url, "copy", "net", "--to", target))
            shutil.rmtree(target)
            peers.append(seconds("sh", "-c", 'cp -r "$0" "$1" && sync -f "$1"', daemon.folder / "state", target))
            shutil.rmtree(target)
    return compared(
        "sweep", f"`copy` of {8 * size >> 20} MiB", "s", copies, "`cp -r` and `sync`", peers, Goal(most=1.5)
    )


def rows(quick: bool) -> list[Row]:
    return [*list_rows(*((5, 1) if quick else (1000, 9))), copy_row(*((1 << 16, 1) if quick else (1 << 26, 5)))]

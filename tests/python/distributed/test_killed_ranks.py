"""Ranks of a sharded training are killed at any moment, and start anew: as many or fewer, and with the model spread otherwise.
Sometimes their daemon dies with them.

Whoever reads the average meanwhile sees whole steps. After each start it goes on as if nothing had happened: it is, bit for
bit, the average of the whole tensors that the ranks had. `make check-kill` kills them often, `make check` a few times.
"""

from __future__ import annotations

import multiprocessing
import time

import emad
import pytest
import torch
from conftest import IMPORT_PATH, SWEEPS_WHOLE, WAIT_SECONDS, DaemonProcess, chance
from ranks import need_gloo

pytestmark = [pytest.mark.kill, need_gloo]

NAME = "killed/net"
DECAY = 0.75
LAYOUTS = [("shards", 4), ("shards", 3), ("shards", 2), ("parallel_shards", 4)]
KILLS = 40 if SWEEPS_WHOLE else 2


class Evaluator:
    """Reads the average, and works out what it must be."""

    def __init__(self, client, folder):
        self.client, self.folder = client, folder
        self.start = 0  # whose updates were the latest ones
        self.averages = [folder.get("first")]  # by the number of updates
        self.seen = "first", 0  # the weights that went into the newest version, and how many updates it is of

    def extend(self, update):
        for step in range(len(self.averages), update + 1):
            weights, average = self.folder.get(f"weights{self.start}-{step}"), self.averages[-1]
            self.averages.append(
                {
                    name: average[name] + (value - average[name]) * (1 - DECAY) if value.is_floating_point() else value
                    for name, value in weights.items()
                }
            )
        del self.averages[update + 1 :]

    def expected(self, start, update):
        for next_start in range(self.start + 1, start + 1):
            if self.folder.has(f"begin{next_start}"):  # else it was killed before
                self.extend(self.folder.get(f"begin{next_start}"))
                self.start = next_start
        self.extend(update)
        return self.averages[update]

    def look(self):
        try:
            with self.client.view(NAME) as view:
                found = {name: value.clone() for name, value in view.state_dict().items()}
                view.check()
                update, start = view.step, view.metadata.get("start", self.start)
        except (emad.NoModelError, emad.NoVersionError, emad.RevokedError):
            return
        expected = self.expected(start, update)
        assert found.keys() == expected.keys()
        for name, value in expected.items():
            assert torch.equal(found[name], value), (
                f"update {update} of start {start}: {name} is {found[name]}, not {value}"
            )
        if update > 0:
            self.seen = f"weights{start}-{update}", update


@pytest.fixture
def own_daemon(tmp_path):
    (tmp_path / "segments").mkdir()
    # slots: so that the average can go back to what was seen.
    process = DaemonProcess(tmp_path, f"[daemon]\nsegments-dir={tmp_path}/segments\n[limits]\nslots=8\n")
    process.start("")
    yield process
    process.kill()


@pytest.mark.long
def test_the_average_of_killed_ranks_goes_on(own_daemon, tmp_path, monkeypatch):
    import killed_ranks

    folder, random = killed_ranks.Folder(tmp_path), chance()
    # Ranks are forked from a process that has imported torch, and finds what it is to import in this variable alone.
    monkeypatch.setenv("PYTHONPATH", IMPORT_PATH)
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload(["killed_ranks"])
    folder.put("first", killed_ranks.Net().state_dict())

    def begin(start, layout, world):
        """Goes on from the last weights that were averaged, or takes the average back to those."""
        before, updates = evaluator.seen
        goes_back = random.random() < 0.5
        options = {"url": own_daemon.url, "timeout": WAIT_SECONDS, "name": NAME, "resume": "adapt"}
        options["schedule"] = f"constant:decay={DECAY}"
        options.update({"updates": updates, "rewind": "back"} if goes_back else {})
        print(f"start {start}: {layout} of {world} ranks, from {before}{', back' if goes_back else ''}", flush=True)
        ranks = [
            processes.Process(target=killed_ranks.train, args=(folder, start, rank, world, layout, before, options))
            for rank in range(world)
        ]
        for rank in ranks:
            rank.start()
        return ranks

    def await_points(start, ranks, count):
        deadline = time.monotonic() + WAIT_SECONDS
        while folder.points(start) < count:
            assert not any(rank.exitcode for rank in ranks), own_daemon.log()
            assert time.monotonic() < deadline, own_daemon.log()
            evaluator.look()
            time.sleep(0.002)

    def end(ranks):
        for rank in ranks:
            rank.kill()
        for rank in ranks:
            rank.join()
        evaluator.look()

    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client:
        evaluator = Evaluator(client, folder)
        for start in range(KILLS):
            layout, world = random.choice(LAYOUTS)
            ranks = begin(start, layout, world)
            try:
                await_points(start, ranks, random.randrange(world * killed_ranks.POINTS))
                time.sleep(random.random() * 0.01)
                if random.random() < 0.5:  # one alone, and the others go on for a moment
                    random.choice(ranks).kill()
                    time.sleep(random.random() * 0.01)
            finally:
                end(ranks)
            if random.random() < 0.3:
                own_daemon.kill()
                own_daemon.start("")
        ranks = begin(KILLS, "shards", 2)
        try:
            await_points(KILLS, ranks, 2 * killed_ranks.POINTS)
        finally:
            end(ranks)
        assert evaluator.seen[0] == f"weights{KILLS}-{folder.get(f'begin{KILLS}') + killed_ranks.STEPS}"

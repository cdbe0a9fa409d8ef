"""Ranks that a test tells what to do: told_rank.py is what each of them runs."""

from __future__ import annotations

import contextlib
import multiprocessing
import os
import time
from typing import NamedTuple
from unittest import mock

import told_rank
from conftest import IMPORT_PATH, WAIT_SECONDS
from nodes import Host
from ports import free_port


class Reader(NamedTuple):
    """A place for a rank that trains nothing."""

    url: list[str]
    host: Host


class Rank:
    """A process that does what it is told."""

    def __init__(self, process, pipe):
        self.process, self.pipe = process, pipe

    def begin(self, name, *arguments, **keywords):
        self.pipe.send((name, arguments, keywords))

    def end(self):
        """What it has returned, or its exception; and the warnings."""
        assert self.pipe.poll(WAIT_SECONDS), "the rank does not answer"
        return self.pipe.recv()

    def do(self, name, *arguments, **keywords):
        self.begin(name, *arguments, **keywords)
        return self.end()


def do_all(ranks, name, *arguments, **keywords):
    for rank in ranks:
        rank.begin(name, *arguments, **keywords)
    return [rank.end() for rank in ranks]


def wait_for(state):
    deadline = time.monotonic() + WAIT_SECONDS
    while not state():
        assert time.monotonic() < deadline
        time.sleep(0.005)


@contextlib.contextmanager
def told_ranks():
    """Yields what starts a rank on each node. They are forked from a process that has imported torch."""
    processes = multiprocessing.get_context("forkserver")
    processes.set_forkserver_preload(["told_rank"])
    begun = []

    def ranks_of(nodes, name, kind=told_rank.Training, is_awaited=True, **options):
        store = nodes[0].host.address, free_port()
        options = {"name": name, "schedule": "constant:decay=0.5", "timeout": WAIT_SECONDS, **options}
        ranks = []
        for number, node in enumerate(nodes):
            ours, theirs = processes.Pipe()
            place = told_rank.Place(number, len(nodes), store, node.host.namespace)
            arguments = (theirs, kind, place, {"url": node.url, **options})
            ranks.append(Rank(processes.Process(target=told_rank.run, args=arguments), ours))
            ranks[-1].process.start()
            theirs.close()
        begun.extend(ranks)
        for rank in ranks if is_awaited else []:
            rank.end()
        return ranks

    try:
        with mock.patch.dict(os.environ, PYTHONPATH=IMPORT_PATH):
            yield ranks_of
    finally:
        for rank in begun:
            rank.pipe.close()
            rank.process.kill()
            rank.process.join()

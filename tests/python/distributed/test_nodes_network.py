"""A training on three nodes that only a network joins, and evaluators beyond it. Needs root."""

import signal

import emad
import numpy as np
import pytest
from bad_network import Switch
from nodes import running_nodes
from ranks import need_dcp, need_gloo
from told_rank import (
    COLUMNS,
    ROWS,
    Evaluator,
    MovedTraining,
    ReplicatedTraining,
    ShardedTraining,
)
from told_ranks import Reader, do_all, told_ranks, wait_for

pytestmark = [pytest.mark.network, need_gloo, need_dcp]


@pytest.fixture
def switch():
    made = Switch(5)
    yield made
    made.close()


@pytest.mark.long
def test_nodes_average_and_are_read_over_a_network_that_is_cut(switch, tmp_path, name):
    average = np.zeros((ROWS, COLUMNS), "f4")
    with running_nodes(tmp_path, switch.hosts[:3]) as nodes, told_ranks() as begin:
        ranks = begin(nodes, name, ShardedTraining)
        urls = [node.far_url for node in nodes]
        evaluators = begin([Reader(urls, host) for host in switch.hosts[3:]], name, Evaluator)

        def check(step, spoiled=None):
            """Every evaluator has the average of the whole tensors, and has got no more than its part. A node with a NaN keeps its own."""
            snapshot = np.frombuffer(do_all(ranks, "whole")[0][0], "f4").reshape(average.shape)
            for rank, rows in enumerate(np.split(np.arange(ROWS), len(ranks))):
                if rank != spoiled:
                    average[rows] += (snapshot[rows] - average[rows]) * np.float32(0.5)
            for (found, whole, received), _ in do_all(evaluators, "read"):
                assert found == step
                assert whole == average.tobytes()
                assert average.nbytes / 2 <= received < average.nbytes * 0.75

        for step, spoiled in enumerate((None, 1, None), 1):
            updated, flushed = do_all(ranks, "update", step, spoiled), do_all(ranks, "flush")
            assert [refusal for refusal, _ in flushed] == [""] * 3
            told = [["NaN" in text for text in (*one[1], *other[1])] for one, other in zip(updated, flushed)]
            assert told == [[True] if rank == spoiled else [] for rank in range(3)]
            check(step, spoiled)

        switch.up(2, False)
        do_all(ranks, "update", 4)
        assert do_all(ranks, "flush") == [("", [])] * 3  # each at its own daemon
        wait_for(lambda: all(urls[2] in error for error, _ in do_all(evaluators, "read", 2)))
        switch.up(2, True)
        check(4)

        for rank in ranks:
            rank.process.kill()
            rank.process.join()
        ranks = begin([*nodes[1:], nodes[0]], name, MovedTraining, resume="adapt")
        for received, _ in do_all(ranks, "received"):  # its own part of the average
            assert average.nbytes / 3 <= received < average.nbytes * 0.4
        assert do_all(ranks, "averages", ["ema"])[0][0] == (4, [average.tobytes()])


def average_of(values):
    average = 0.0
    for value in values:
        average += (value - average) * 0.5
    return average


@pytest.mark.long
def test_a_host_holds_up_no_other_and_who_waits_for_it_says_so(switch, tmp_path, name):
    with running_nodes(tmp_path, switch.hosts[:2]) as nodes, told_ranks() as begin:
        ranks = begin(nodes, name)
        do_all(ranks, "update", 1)
        nodes[1].signal(signal.SIGSTOP)
        for value in (2, 3):
            ranks[0].do("update", value)
            assert ranks[0].do("flush") == ("", [])
        nodes[1].signal(signal.SIGCONT)
        for value in (2, 3):
            ranks[1].do("update", value)

        switch.up(1, False)
        for rank in ranks:
            rank.begin("read")
        assert not ranks[0].pipe.poll(12)  # more than a few seconds, and a moment to say so
        switch.up(1, True)
        (first, told), (second, also_told) = [rank.end() for rank in ranks]
        assert (first, second) == (average_of([1, 2, 3]),) * 2
        assert any("waits for rank 1 at node 1 (" in text for text in told), told
        assert any("waits for other ranks: nothing comes over the network" in text for text in also_told), also_told


@pytest.mark.long
def test_a_training_goes_on_without_a_host_that_is_lost_for_good(switch, tmp_path, name):
    with running_nodes(tmp_path, switch.hosts[:2]) as nodes, told_ranks() as begin:
        ranks = begin(nodes, name, ShardedTraining)
        for step in (1, 2, 3):
            do_all(ranks, "update", step)
        do_all(ranks, "flush")
        switch.up(1, False)
        for rank in ranks:
            rank.process.kill()
            rank.process.join()
        (rank,) = begin(nodes[:1], name, MovedTraining, resume="adapt")
        rank.do("update", 4)
        assert rank.do("averages", ["ema"])[0][0] == 1
        rank.process.kill()
        rank.process.join()
        with emad.Client(nodes[0].url) as client:
            assert client.rollback(name, aside=True).step == 3  # the part that is left of the former average


@pytest.mark.long
def test_replicas_on_several_hosts_evaluate_the_same_average(switch, tmp_path, name):
    with running_nodes(tmp_path, switch.hosts[:2]) as nodes, told_ranks() as begin:
        ranks = begin(nodes, name, ReplicatedTraining)
        for value in (1, 2, 3):
            do_all(ranks, "update", value)
        assert do_all(ranks, "read") == [(average_of([1, 2, 3]), [])] * 2

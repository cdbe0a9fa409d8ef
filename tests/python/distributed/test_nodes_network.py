"""A training on three nodes that only a network joins, and evaluators beyond it. Needs root."""

import json
import os
import signal
import subprocess

import emad
import numpy as np
import pytest
from bad_network import Switch
from certificates import Authority
from conftest import WAIT_SECONDS, DaemonProcess
from joined_runs import tensors_in
from nodes import running_nodes
from pages import examples
from ranks import need_gloo
from told_rank import (
    COLUMNS,
    ROWS,
    Evaluator,
    MovedTraining,
    ReplicatedTraining,
    ShardedTraining,
)
from told_ranks import Reader, do_all, told_ranks, wait_for

pytestmark = [pytest.mark.network, need_gloo]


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


@pytest.fixture
def secure_nodes(switch, tmp_path):
    """Two hosts that listen with TLS, and the environment of a reader who may store scores."""
    authority, nodes = Authority(tmp_path / "authority"), []
    for file, text in (("token", "t" * 32), ("tokens", f"evaluator {'t' * 32} push\n")):
        (tmp_path / file).write_text(text)
        (tmp_path / file).chmod(0o600)
    try:
        for number, host in enumerate(switch.hosts[:2]):
            certificate, key = authority.sign(f"node{number}", host.address)
            (tmp_path / str(number)).mkdir()
            settings = f"[network]\nlisten=tls+tcp://{host.address}:7475\ntoken-file={tmp_path}/tokens\n"
            node = DaemonProcess(tmp_path / str(number), f"{settings}tls-certificate={certificate}\ntls-key={key}\n")
            node.host = host
            nodes.append(node)
            node.start(under=["ip", "netns", "exec", host.namespace])
        yield nodes, {**os.environ, "EMAD_TLS_CA": str(authority.certificate), "EMAD_TOKEN_FILE": f"{tmp_path}/token"}
    finally:
        for node in nodes:
            node.kill()


@pytest.mark.long
def test_another_host_exports_and_watches_over_tls(switch, secure_nodes, emactl, tmp_path):
    nodes, environment = secure_nodes
    environment["PATH"] = f"{emactl.parent}:{environment['PATH']}"
    export = examples("client/docs/multi-node.md", "## Read the run")[1][1].splitlines()[0]
    export = export.replace("gpu1", nodes[0].host.address).replace("gpu2", nodes[1].host.address)
    watch = (
        f"emactl watch run42/net --socket {nodes[1].host.address}:7475,{nodes[0].host.address}:7475 --json "
        "--until-step 2 --score loss --exec 'cp {file} step{step}.safetensors; echo loss: {step}'"
    )
    elsewhere = ["ip", "netns", "exec", switch.hosts[2].namespace, "sh", "-c"]
    options = {"env": environment, "cwd": tmp_path, "stdout": subprocess.PIPE, "text": True}
    average, averages = np.zeros((ROWS, COLUMNS), "f4"), {}

    def update(step):
        do_all(ranks, "update", step)
        do_all(ranks, "flush")
        average[:] += (np.frombuffer(do_all(ranks, "whole")[0][0], "f4").reshape(average.shape) - average) / 2
        averages[step] = [("F32", [ROWS, COLUMNS], average.tobytes())]

    def values_in(file):
        return list(tensors_in(tmp_path / file).values())

    with told_ranks() as begin:
        ranks = begin(nodes, "run42/net", ShardedTraining)
        update(1)
        watcher = subprocess.Popen([*elsewhere, f"exec {watch}"], **options)
        try:
            assert json.loads(watcher.stdout.readline())["step"] == 1
            update(2)
            watcher.communicate(timeout=WAIT_SECONDS)
        finally:
            watcher.kill()
        assert watcher.returncode == 0
        assert {step: values_in(f"step{step}.safetensors") for step in (1, 2)} == averages
        for more, step in (("", 2), (" --best loss", 1)):
            subprocess.run([*elsewhere, export + more], **options, timeout=WAIT_SECONDS, check=True)
            assert values_in("net-ema.safetensors") == averages[step]
    for node in nodes:
        with emad.Client(node.url) as client:
            assert [row["value"] for row in client.scores("run42/net")["loss"]["scores"]] == [1, 2]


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
        assert any("waits for other ranks (the network does not respond" in text for text in also_told), also_told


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

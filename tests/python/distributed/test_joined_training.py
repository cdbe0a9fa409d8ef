"""What PyTorch's layouts leave in the state directories of several nodes is, bit for bit, the run of one daemon."""

import contextlib
import json
import shutil
import subprocess

import pytest
from conftest import SUPPORT, WAIT_SECONDS
from joined_runs import NAME, Cluster, tensors_in
from ranks import need_gloo, run_ranks

pytestmark = [
    pytest.mark.long,
    need_gloo,
]

STEPS = 12


@contextlib.contextmanager
def running(directory, count):
    cluster = Cluster(directory, count)
    try:
        yield cluster
        cluster.stop()
    finally:
        cluster.kill()


def train(nodes, world, *arguments):
    run_ranks(None, [SUPPORT / "joined_script.py", *map(str, arguments)], world, nodes)


def call(emactl, *arguments):
    return subprocess.run([emactl, *arguments], capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)


def results(emactl, output, *where, commands=(["export"], ["export", "--best=loss"], ["posthoc", "--std=0.2"])):
    """The tensors that each command writes, and the scores."""
    found = []
    for command in commands:
        done = call(emactl, *command, NAME, *where, "-o", output)
        assert (done.returncode, "warning" in done.stderr) == (0, False), done.stderr
        found.append(tensors_in(output))
    return found, json.loads(call(emactl, "scores", NAME, *where, "--json").stdout)


@pytest.fixture(scope="module")
def wanted(emactl, tmp_path_factory):
    directory = tmp_path_factory.mktemp("single")
    with running(directory / "run", 1) as cluster:
        train(cluster.nodes, 2, "fsdp", 1, STEPS)
        return results(emactl, directory / "out.safetensors", "-s", cluster.urls)


@pytest.mark.quick("ddp-2-2")
@pytest.mark.parametrize(
    ("layout", "node_count", "world"),
    [("fsdp", 3, 3), ("tensor", 2, 4), ("hsdp", 4, 4), ("pipeline", 2, 2), ("ddp", 2, 2)],
)
def test_a_layout_gives_the_same(emactl, wanted, tmp_path, layout, node_count, world):
    output = tmp_path / "out.safetensors"
    with running(tmp_path / "run", node_count) as cluster:
        train(cluster.nodes, world, layout, 1, STEPS)
        live = results(emactl, output, "-s", cluster.urls, commands=[["export"], ["export", "--best=loss"]])
        assert live == (wanted[0][:2], wanted[1])
    assert results(emactl, output, "--from", cluster.directory) == wanted
    if layout == "hsdp":
        for replica in ("1", "2"):
            shutil.rmtree(cluster.directory / replica)
        assert results(emactl, output, "--from", cluster.directory) == wanted


@pytest.mark.quick("([0, 1], [2], [2])")
@pytest.mark.parametrize("launches", [([0, 1, 2], [1, 0], [0]), ([0], [1, 0], [0, 1, 2]), ([0, 1], [2], [2])], ids=str)
def test_resumes_on_other_nodes_give_the_same(emactl, wanted, tmp_path, launches):
    with running(tmp_path / "run", 3) as cluster:
        before = []
        for number, nodes in enumerate(launches):
            former_urls = [cluster.nodes[node].url for node in before if node not in nodes]
            steps = 4 * number + 1, 4 * number + 4
            train([cluster.nodes[node] for node in nodes], max(2, len(nodes)), "fsdp", *steps, *former_urls)
            before = nodes
    assert results(emactl, tmp_path / "out.safetensors", "--from", cluster.directory) == wanted

    if len(launches[0]) == 3:
        shutil.rmtree(cluster.directory / "2")
        best = call(emactl, "export", NAME, "--from", cluster.directory, "--best=loss", "-o", tmp_path / "best")
        summed = call(emactl, "posthoc", NAME, "--from", cluster.directory, "--std=0.2", "--dry-run")
        assert [(done.returncode, "node 2" in done.stderr) for done in (best, summed)] == [(65, True), (0, True)]


@pytest.mark.quick
def test_resumes_from_checkpoints_on_other_nodes_give_the_same(emactl, wanted, tmp_path):
    """Each launch goes two steps past the checkpoint from which the next one resumes."""
    checkpoints = f"--checkpoints={tmp_path}/checkpoints"
    with running(tmp_path / "run", 3) as cluster:
        train(cluster.nodes[:1], 2, "fsdp", 1, 6, checkpoints)
        train(cluster.nodes, 3, "fsdp", 5, 10, checkpoints)
        train(cluster.nodes[:2], 2, "fsdp", 9, STEPS, cluster.nodes[2].url, checkpoints)
    assert results(emactl, tmp_path / "out.safetensors", "--from", cluster.directory) == wanted

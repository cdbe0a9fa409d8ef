"""The real torchtitan and megatron-core on the CPU, with the lines of their guide. `make check-stacks` runs them.

Each case trains without emad, then with it until the job is killed, and resumes. The EMA must be that of the first job,
which keeps one in the process, bit for bit: in the model, and for another process. So must the raw weights.
"""

import importlib.metadata
import importlib.util
from pathlib import Path

import pytest
from nodes import HERE as THIS_HOST
from nodes import running_nodes
from ranks import run_ranks

HERE = Path(__file__).parent


def needs(package):
    return pytest.mark.skipif(importlib.util.find_spec(package) is None, reason="`make check-stacks` installs it")


@needs("torchtitan")
@pytest.mark.parametrize("case", ["fsdp", "tensor", "pipeline", "interleaved", "experts"])
def test_torchtitan(daemon, tmp_path, case):
    run_ranks(daemon, [HERE / "torchtitan_job.py", tmp_path, case])


@needs("torchtitan")
@pytest.mark.parametrize("case", ["fsdp", "tensor"])
def test_torchtitan_starts_from_its_merged_checkpoints(daemon, emactl, tmp_path, case):
    run_ranks(daemon, [HERE / "torchtitan_merging.py", tmp_path, case, emactl])


@needs("megatron")
@pytest.mark.parametrize(
    ("world", "cases"),
    [
        (2, "replicas experts"), (2, "grouped-experts"), (2, "bias-experts bias-pipeline bias-replicas"),
        (4, "tensor tensor-pipeline virtual-stages overlap"),
    ],
)  # fmt: skip
def test_megatron(own_daemon, tmp_path, world, cases):
    if cases == "grouped-experts" and not importlib.metadata.version("megatron-core").startswith("0.16."):
        pytest.skip("this release groups experts only with Transformer Engine")
    run_ranks(own_daemon, [HERE / "megatron_job.py", tmp_path, *cases.split()], world)


@needs("megatron")
def test_megatron_with_a_daemon_on_each_node(tmp_path):
    with running_nodes(tmp_path) as nodes:
        run_ranks(None, [HERE / "megatron_job.py", tmp_path, "tensor", "virtual-stages"], nodes=nodes)


@needs("megatron")
@pytest.mark.parametrize("node_count", [1, 2])
def test_megatron_with_another_parallelism(tmp_path, node_count):
    with running_nodes(tmp_path, [THIS_HOST] * node_count) as nodes:
        run_ranks(None, [HERE / "megatron_resharding.py", tmp_path], nodes=nodes)


@needs("megatron")
def test_megatron_fsdp_is_refused(daemon, tmp_path):
    run_ranks(daemon, [HERE / "megatron_fsdp_job.py", tmp_path])


@needs("megatron")
def test_megatrons_checkpoints_are_merged_without_the_optimizer(daemon, tmp_path):
    run_ranks(daemon, [HERE / "megatron_merging.py", tmp_path])

"""Models that several processes hold together: sharded.py is what each of them runs."""

import pytest
from conftest import SUPPORT, sampled
from nodes import running_nodes
from ranks import need_gloo, run_ranks

pytestmark = [pytest.mark.kill, need_gloo]

# `make check` takes some by chance, `make check-kill` all.
LAYOUTS = [
    "fsdp", "fsdp_mixed", "fsdp_bfloat16", "fsdp_compiled", "hybrid", "tensor_parallel", "tensor_parallel_sharded",
    "flat_parameters", "flat_parameters_alone", "summoned", "fused", "experts", "partitioned", "stages",
    "copies_of_tensor_parallel", "checkpointed", "restored", "continued", "refused", "unregistered", "flushed", "unnamed",
    "evaluated_in_another_layout", "saved", "written_in_a_swap", "kept_tensors", "statistics_in_a_swap",
]  # fmt: skip
NODES_LAYOUTS = [
    "fsdp", "hybrid", "tensor_parallel_sharded", "tensor_parallel_head", "flat_parameters", "partitioned", "fused", "stages",
    "checkpointed", "restored", "refused_on_one_node", "tensors_left_out", "left_out_on_some_nodes",
    "saved", "spread_in_another_way", "kept_tensors", "statistics_in_a_swap",
]  # fmt: skip


def check(layouts, daemon=None, **options):
    # In one group of processes: each has to import torch.
    said = run_ranks(daemon, [SUPPORT / "sharded.py", *layouts], **options)
    assert [line for line in said[0].splitlines() if line in layouts] == layouts
    assert "emad.steps" not in "".join(said), "a message blames a tensor that the model does not have"


def test_each_layout_has_the_average_of_its_whole_tensors(daemon):
    check(sampled(LAYOUTS, 3), daemon)


def test_two_nodes_average_what_their_ranks_hold(tmp_path):
    with running_nodes(tmp_path) as nodes:
        check(sampled(NODES_LAYOUTS, 1), world=4, nodes=nodes)

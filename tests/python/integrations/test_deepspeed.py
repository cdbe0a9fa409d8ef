"""emad.torch.ModelEMA with the stages of DeepSpeed's ZeRO, and with its experts."""

import importlib.util
from pathlib import Path

import pytest
from ranks import need_gloo, run_ranks

need_deepspeed = pytest.mark.skipif(importlib.util.find_spec("deepspeed") is None, reason="DeepSpeed is not installed")
pytestmark = [need_gloo, need_deepspeed]


def test_each_stage_of_zero_and_each_shard_of_experts_has_the_right_ema(daemon, tmp_path):
    said = run_ranks(daemon, [Path(__file__).with_name("deepspeed_rank.py"), tmp_path])
    assert [line for line in said[0].splitlines() if line.startswith("ZeRO-")] == ["ZeRO-1", "ZeRO-2", "ZeRO-3"]


@pytest.mark.long
def test_the_advice_of_a_merge_gives_the_mean_under_zero(daemon, tmp_path):
    run_ranks(daemon, [Path(__file__).with_name("deepspeed_merging.py"), tmp_path])

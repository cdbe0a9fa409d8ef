"""One rank of DeepSpeed jobs whose checkpoints are merged as emad's messages advise: FOLDER"""

import os
import runpy
import shutil
import sys
from pathlib import Path

os.environ.update(DS_ACCELERATOR="cpu", TORCHDYNAMO_DISABLE="1", LOCAL_RANK=os.environ["RANK"])

import deepspeed
import emad
import pytest
import torch
import torch.distributed as dist
from torch import nn


def engine_of(stage, rate):
    net = nn.Sequential(nn.Linear(6, 8), nn.BatchNorm1d(8), nn.Linear(8, 4))
    config = {"train_micro_batch_size_per_gpu": 4, "zero_optimization": {"stage": stage, "reduce_bucket_size": 1000}}
    return deepspeed.initialize(model=net, optimizer=torch.optim.AdamW(net.parameters(), rate), config=config)[0]


def step(engine):
    """Trains one step, and returns the parameters after it."""
    engine.backward(engine(torch.randn(4, 6)).square().mean())
    engine.step()
    with deepspeed.zero.GatheredParameters(list(engine.parameters())):
        return {name: one.detach().clone() for name, one in engine.module.named_parameters()}


def train(stage, folder):
    """Saves two checkpoints, and returns the mean of their parameters."""
    engine, states = engine_of(stage, 0.1), []
    for _ in range(2):
        states.append(step(engine))
        engine.save_checkpoint(folder)
    return {name: (states[0][name] + states[1][name]) / 2 for name in states[0]}


def check_zero_2(folder):
    mean = train(2, folder)
    if dist.get_rank() == 0:
        files = sorted(folder.glob("global_step*/*model_states.pt"))
        shutil.copytree(files[-1].parent, folder / "merged")
        with pytest.warns(emad.ResumeWarning, match="load_module_only=True"):
            assert emad.merge(files, folder / "merged" / files[-1].name).step == 2
    dist.barrier()
    engine = engine_of(2, 0.0)  # With this rate, a step only copies the master weights into the model.
    engine.load_checkpoint(folder, "merged", load_module_only=True)
    torch.testing.assert_close(step(engine), mean)


def check_zero_3(folder):
    mean = train(3, folder)
    if dist.get_rank() == 0:
        with pytest.raises(emad.ManifestError, match="zero_to_fp32.py"):
            emad.merge(folder.glob("global_step*/*pp_rank_0*model_states.pt"), folder / "merged.pt")
        for number in (1, 2):
            sys.argv[1:] = [str(folder), str(folder / f"whole-{number}"), "--tag", f"global_step{number}"]
            runpy.run_path(str(folder / "zero_to_fp32.py"), run_name="__main__")
        emad.merge(folder.glob("whole-*/*.bin"), folder / "merged.pt")
        merged = torch.load(folder / "merged.pt")
        torch.testing.assert_close({name: merged[name] for name in mean}, mean)
    dist.barrier()


if __name__ == "__main__":
    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # DeepSpeed would compile this operator first.
    deepspeed.init_distributed(dist_backend="gloo")
    check_zero_2(Path(sys.argv[1], "zero-2"))
    check_zero_3(Path(sys.argv[1], "zero-3"))
    dist.destroy_process_group()

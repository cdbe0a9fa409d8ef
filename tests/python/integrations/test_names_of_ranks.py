"""With a name for each rank, both callbacks train, save and resume under DDP. As a program this is one rank."""

import os
import sys
from pathlib import Path

import pytest

pytest.importorskip("lightning")
pytest.importorskip("transformers")

import emad.lightning
import torch
from lightning_runs import SCHEDULE, Net, train, values_of
from test_transformers import assert_continued, needs_ranks_on_cpus, trainer_of


def with_lightning(folder, rank):
    for name, resume in (("whole", None), ("resumed", folder / "whole" / "epoch=0.ckpt")):
        torch.manual_seed(0)
        callback = emad.lightning.EMACallback(f"{name}-{rank}", schedule=SCHEDULE)
        train(folder / name, callback, 2, Net(with_buffers=False), resume, [], strategy="ddp", devices=2)
    assert values_of(f"resumed-{rank}", "ema") == values_of(f"whole-{rank}", "ema")


def with_transformers(folder, rank):
    whole = trainer_of(folder / "whole", f"whole-{rank}", ddp_backend="gloo")
    whole.train()
    resumed = trainer_of(folder / "resumed", f"whole-{rank}", ddp_backend="gloo")
    assert_continued(resumed, whole, folder / "whole" / "checkpoint-2")


@pytest.mark.long
@pytest.mark.parametrize("way", ["with_lightning", pytest.param("with_transformers", marks=needs_ranks_on_cpus)])
def test_each_rank_has_its_own_run(own_daemon, tmp_path, way):
    from ranks import run_ranks

    run_ranks(own_daemon, [__file__, way, str(tmp_path)])
    with emad.Client(own_daemon.url) as client:
        assert client.show("whole-0")["step"] == client.show("whole-1")["step"] > 0


if __name__ == "__main__":
    globals()[sys.argv[1]](Path(sys.argv[2]), int(os.environ["RANK"]))

"""A training script for slurm_nodes.py: a model that is sharded over the nodes, whose weights all equal the step.

It saves a checkpoint at step 10. The first launch stays at step 20 until a signal kills it, and a later one resumes
from the checkpoint and trains to step 30. That launch adds 100 to the weights, so that its steps can be told apart.
"""

import os
import signal
from pathlib import Path

import emad.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.fsdp import fully_shard

launch = int(os.environ.get("SLURM_RESTART_COUNT", "0"))
dist.init_process_group("gloo")
model = fully_shard(torch.nn.Linear(1000, 2000, bias=False))
torch.nn.init.zeros_(model.weight)
ema = emad.torch.ModelEMA(model, schedule="constant:decay=0.9", name=Path.cwd().name)
if launch:
    state = {"model": model.state_dict(), "ema": ema.state_dict()}
    dcp.load(state, checkpoint_id="checkpoint")
    ema.load_state_dict(state["ema"])
for step in range(ema.updates + 1, 31 if launch else 21):
    torch.nn.init.constant_(model.weight, step + 100 * launch)
    ema.update(model)
    if step % 10 == 5:
        ema.score(loss=step)
    if step == 10:
        dcp.save({"model": model.state_dict(), "ema": ema.state_dict()}, checkpoint_id="checkpoint")
ema.flush()
dist.barrier()
if not launch:
    Path(f"{os.uname().nodename}.waits").touch()
    signal.pause()
ema.close()
dist.destroy_process_group()

"""One rank of a torchtitan job whose checkpoints are merged, and of one that starts from that: FOLDER CASE EMACTL"""

import os
import subprocess
import sys
import warnings
from pathlib import Path

import safetensors.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from stack_jobs import start
from torchtitan_job import CASES, Trainer, config_of, train, weights_of

STEPS = 3


def run(folder, case, emactl):
    def trained():
        trainer, weights = Trainer(config_of(case, folder / "run", STEPS, 1)), []
        train(trainer, lambda: weights.append(weights_of(trainer)))
        if dist.get_rank() == 0:
            torch.save(weights, folder / "weights.pt")

    def merged():
        if dist.get_rank() == 0:
            checkpoints, path = sorted(folder.glob("run/checkpoint/step-*")), folder / "merged.safetensors"
            assert len(checkpoints) == STEPS
            environment = {**os.environ, "EMAD_PYTHON": sys.executable}
            subprocess.run([emactl, "merge", *checkpoints, "-o", path], check=True, env=environment)
            dcp.save(safetensors.torch.load_file(path), checkpoint_id=folder / "merged", no_dist=True)

    def loaded():
        trainer = Trainer(config_of(case, folder / "tuned", 1, initial_load_path=str(folder / "merged")))
        step, first = trainer.train_step, []
        trainer.train_step = lambda batches: (first.append(weights_of(trainer)), step(batches))
        train(trainer, lambda: None)
        weights = torch.load(folder / "weights.pt")
        mean = {name: (sum(one[name].double() for one in weights) / STEPS).float() for name in weights[0]}
        torch.testing.assert_close(first[0], mean, rtol=2e-7, atol=1e-12)

    for job in (trained, merged, loaded):
        start(job, folder)


if __name__ == "__main__":
    warnings.filterwarnings("ignore", module="torch")
    run(Path(sys.argv[1]), CASES[sys.argv[2]], sys.argv[3])

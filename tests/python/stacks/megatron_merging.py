"""One rank of a Megatron job whose distributed checkpoints, with the optimizer in them, are merged: FOLDER"""

import multiprocessing
import sys
from pathlib import Path

import emad
import safetensors.torch
import torch
import torch.distributed as dist
from megatron.core import dist_checkpointing, parallel_state
from megatron_job import Job, use_the_cpu
from stack_jobs import start

# With experts, Megatron chains two optimizers, whose keys get a prefix.
CASES = [({"bf16": True}, "dp_reshardable"), ({}, "fully_reshardable"), ({"ep": 2, "gated": True}, "dp_reshardable")]


def check(folder, case, sharding):
    job, wholes, paths = Job(**case), [], [folder / f"iter_{step:07}" for step in (1, 2)]
    for step, path in enumerate(paths, 1):
        job.step(step)
        state = {"model": job.gpts[0].sharded_state_dict(), "iteration": step}
        metadata = {"distrib_optim_sharding_type": sharding}
        state["optimizer"] = job.optimizer.sharded_state_dict(state, metadata=metadata)
        path.mkdir(parents=True, exist_ok=True)
        dist.barrier()
        dist_checkpointing.save(state, str(path))
        wholes.append(Job(**case).whole(job.weights()))
    if dist.get_rank() == 0:
        emad.merge(paths, folder / "merged.safetensors", dtype="f32", weights=[1, 3])
        mean = {key: (wholes[0][key] + 3 * wholes[1][key]) / 4 for key in wholes[0]}
        torch.testing.assert_close(safetensors.torch.load_file(folder / "merged.safetensors"), mean)


def merged():
    try:
        for number, case in enumerate(CASES):
            check(Path(sys.argv[1], str(number)), *case)
            parallel_state.destroy_model_parallel()
    finally:
        for child in multiprocessing.active_children():  # Megatron's writer leaves a process for its queue.
            child.terminate()


if __name__ == "__main__":
    use_the_cpu()
    start(merged, Path(sys.argv[1]))

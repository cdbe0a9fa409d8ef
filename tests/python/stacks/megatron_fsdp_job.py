"""One rank of a job with Megatron-FSDP, which every way into emad must refuse: FOLDER"""

import sys
from pathlib import Path

import emad.torch
import pytest
import torch
from megatron.core.distributed.fsdp.src.megatron_fsdp import fully_shard_model
from megatron_job import use_the_cpu
from stack_jobs import start
from torch.distributed.device_mesh import init_device_mesh


class Cpu(str):
    """The current device, of which Megatron-FSDP also makes the name "cuda:N", only to compare it."""

    __slots__ = ()

    def __format__(self, _):
        return "0"


def refused():
    mesh = init_device_mesh("cpu", (2, 1), mesh_dim_names=("dp", "tp"))
    for strategy in ("no_shard", "optim_grads_params"):
        inner = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 4))
        with emad.torch.ModelEMA(inner) as earlier, emad.Client() as client:
            earlier.update(inner)
            earlier.flush()
            model = fully_shard_model(
                inner, device_mesh=mesh, dp_shard_dim="dp", tp_dim="tp", fsdp_unit_modules=[torch.nn.Linear],
                zero_dp_strategy=strategy, device=torch.device("cpu"),
            )  # fmt: skip
            with client.view(earlier.name) as view:
                uses = (
                    emad.torch.ModelEMA, emad.torch.AveragedModel, view.load_into, earlier.copy_to,
                    lambda one: earlier.average_parameters(one).__enter__(),
                    lambda one: emad.torch.ExponentialMovingAverage(one.parameters(), 0.9),
                )  # fmt: skip
                for use in uses:
                    for given in (model, inner):
                        with pytest.raises(TypeError, match="Megatron-FSDP"):
                            use(given)


if __name__ == "__main__":
    use_the_cpu()
    torch.cuda.current_device = lambda: Cpu("cpu")
    start(refused, Path(sys.argv[1]))

"""The resume matrix on the device, with every way to spread a model: each pair of values.

As a program this file is one rank.
"""

import functools
import itertools
import os
import sys
import tempfile

if __name__ == "__main__":
    sys.path[:0] = sys.argv.pop(1).split(os.pathsep)

import pytest

torch = pytest.importorskip("torch")
pytest.importorskip("torch.distributed.checkpoint")

import devices
from conftest import IMPORT_PATH, sampled
from devices import DEVICE
from ranks import need_gloo, run_ranks
from resume_cases import AXES, Bench, Case, Job, pairwise

device = devices.device

OF_PARAMETERS = ("ExponentialMovingAverage", "EMAModel")


def is_supported(case):
    """As on the CPU: a model in flat shards cannot be copied, and a list of its parameters says nothing of the whole tensors."""
    if case.topology not in ("fsdp", "zero3"):
        return True
    if case.topology == "zero3" and case.way.startswith(
        "recipe"
    ):  # PyTorch's get_state_dict() does not know DeepSpeed's optimizer
        return False
    if case.kind in OF_PARAMETERS:  # each rank has an EMA of its own shard, as with the originals
        return case.topology == "fsdp" and case.way not in ("dcp", "recipe")
    return case.way != "assignment"


TOPOLOGIES = ("single", "ddp", "fsdp2", "fsdp", "tensor", "zero3")
ALL = list(filter(is_supported, itertools.starmap(Case, itertools.product(*AXES._replace(topology=TOPOLOGIES)))))


class Partitioned(torch.nn.Module):
    """Has a model's parameters as ZeRO-3 leaves them. The model itself trains; integrations/ has the real DeepSpeed."""

    def __init__(self, model):
        super().__init__()
        self.compute = model.__call__
        self.pairs = [(whole, torch.nn.Parameter(whole.new_empty(0))) for whole in model.parameters()]
        self.shards = torch.nn.ParameterList(parameter for _, parameter in self.pairs)
        for whole, parameter in self.pairs:
            parameter.ds_shape, parameter.ds_tensor = whole.shape, whole.new_empty(whole.numel() // 2)
        model.register_load_state_dict_post_hook(self.follow)
        self.follow()

    def follow(self, *_):
        for whole, parameter in self.pairs:
            parameter.ds_tensor.copy_(whole.detach().flatten().chunk(2)[torch.distributed.get_rank()])

    def forward(self, inputs):
        return self.compute(inputs)


class DeviceJob(Job):
    device = DEVICE

    def __init__(self, case, url, name, seed):
        if case.topology == "fsdp" and case.kind in OF_PARAMETERS and torch.distributed.get_rank():
            name += "-of-rank-1"
        super().__init__(case, url, name, seed)
        if case.topology == "zero3":
            self.optimizer.register_step_post_hook(self.model.follow)

    def wrapped(self):
        from torch.distributed import fsdp
        from torch.distributed.tensor import parallel

        if self.case.topology == "zero3":
            return Partitioned(self.plain)
        if self.case.topology == "fsdp":  # the wrapper also saves and loads the weights
            options = {"device_id": self.plain[0].weight.device, "use_orig_params": self.case.kind not in OF_PARAMETERS}
            self.plain = fsdp.FullyShardedDataParallel(self.plain, **options)
        elif self.case.topology == "tensor":
            plan = {"0": parallel.ColwiseParallel(), "2": parallel.RowwiseParallel()}
            parallel.parallelize_module(self.plain, torch.distributed.init_device_mesh(self.device, (2,)), plan)
        return super().wrapped()


class DeviceBench(Bench):
    job = DeviceJob


@pytest.fixture(scope="module")
def bench(device):
    with tempfile.TemporaryDirectory(prefix="emad-") as directory:
        made = DeviceBench(directory)
        yield made
        made.close()


def check_with_ranks(daemon, cases):
    with tempfile.TemporaryDirectory(prefix="emad-") as directory:
        run_ranks(daemon, [__file__, IMPORT_PATH, directory, *map(str, cases)], seconds=900)


@functools.cache
def pairs(has_ranks):
    return [case for case in pairwise(ALL) if (case.topology != "single") == has_ranks]


def test_one_process_resumes(bench):
    cases = pairs(has_ranks=False)
    for case in sampled(cases, 6) if "slowest" in os.environ.get("EMAD_TEST_WITHOUT", "") else cases:
        bench.check(case)


@need_gloo
@pytest.mark.long
def test_several_ranks_resume(device, daemon):
    check_with_ranks(daemon, pairs(has_ranks=True))


def check_state_before_the_first_update(url, topology):
    """It has all weights on every rank, although a rank's range of the flat parameter has nothing of some tensors."""
    case = Case("ModelEMA", "bfloat16", 1, 1, "state", "kept", topology)
    job = DeviceJob(case, url, f"fresh/{topology}", seed=0)
    found = [devices.on_cpu(tensor) for tensor in job.ema.state_dict()["ema"].values()]
    job.close()
    torch.manual_seed(0)
    wanted = [
        weight.detach().bfloat16().float()
        for sizes in ((4, 6), (6, 4))
        for weight in torch.nn.Linear(*sizes).parameters()
    ]
    torch.testing.assert_close(found, wanted, rtol=0, atol=0)


def main(directory, *names):
    devices.join_ranks(DEVICE)
    made = DeviceBench(directory)
    try:
        for topology in ("fsdp", "zero3"):
            check_state_before_the_first_update(made.url, topology)
        for case in ALL:
            if str(case) in names:
                print(case, flush=True)
                made.check(case)
    finally:
        if made.is_first:
            made.daemon.kill()


if __name__ == "__main__":
    main(*sys.argv[1:])

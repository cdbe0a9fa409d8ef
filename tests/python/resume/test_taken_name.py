"""One name for two averages. If one training makes both, they go on, the first under another name. A second training has to wait."""

import emad.torch
import pytest
import simulated_device
import torch
from conftest import WAIT_SECONDS
from emad._ema.resume import names
from nodes import running_nodes
from ranks import need_dcp, need_gloo, run_ranks

PROGRAM = """
import sys, warnings
import torch
import torch.distributed as dist
import emad.torch

kind, name = sys.argv[1:]
dist.init_process_group("gloo")


def spread(model):
    if kind == "copies":
        return torch.nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

    return fully_shard(model) if kind == "shards" else FullyShardedDataParallel(model, device_id=torch.device("cpu"), use_orig_params=True)


class Training:
    def __init__(self, name, seed):
        torch.manual_seed(seed)
        self.model = spread(torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.Linear(8, 4)))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        self.ema = emad.torch.ModelEMA(self.model, optimizer=self.optimizer, name=name, schedule="constant:decay=0.5", timeout=240)

    def step(self):
        self.optimizer.zero_grad()
        self.model(torch.ones(2, 6)).square().mean().backward()
        self.optimizer.step()

    def update(self, count=1):
        for _ in range(count):
            self.step()
            self.ema.update(self.model)

    def average(self):
        state = self.ema.state_dict()
        return state["updates"], {key: getattr(value, "full_tensor", value.clone)().tolist() for key, value in state["ema"].items()}


expected = []
for seed in (0, 1):
    alone = Training(f"{name}/{seed}", seed)
    alone.update(6)
    expected.append(alone.average())

first = Training(name, 0)
first.update(3)
second = Training(name, 1)
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always")
    second.step()
    first.update()
    second.ema.update(second.model)
    second.update(5)
    first.update(2)
told = [str(warning.message) for warning in caught if issubclass(warning.category, RuntimeWarning)]
assert (first.ema.name, second.ema.name) == (f"{name}-2", name)
assert [f"'{name}-2'" in text for text in told] == [True] * (dist.get_rank() == 0), told
assert [first.average(), second.average()] == expected

first, second = (Training(name, seed) for seed in (2, 3))  # the average of this name is of a training before
second.update()
first.update()
assert (first.ema.name, second.ema.name) == (f"{name}-3", name)
assert (first.average()[0], second.average()[0]) == (1, 1)
dist.barrier()
dist.destroy_process_group()
"""

KINDS = ["copies", pytest.param("shards", marks=need_dcp), pytest.param("flat", marks=need_dcp)]


@need_gloo
@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_the_first_average_goes_on_under_another_name(daemon, name, kind):
    run_ranks(daemon, ["-c", PROGRAM, kind, name])


@need_gloo
@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_the_first_average_goes_on_under_another_name_on_several_nodes(tmp_path, name, kind):
    with running_nodes(tmp_path) as nodes:
        run_ranks(None, ["-c", PROGRAM, kind, name], nodes=nodes)


@pytest.mark.parametrize("place", ["cpu", "simulated"])
def test_a_training_hears_once_who_waits_for_its_name(daemon, name, place):
    """test_nodes_training.py has it for several ranks, and with a training that waits."""
    if place == "simulated":
        try:
            simulated_device.load()
        except simulated_device.Unavailable as reason:
            pytest.skip(f"no simulated device: {reason}")
    model = torch.nn.Linear(4, 3).to(place)
    with emad.Client(daemon.url, WAIT_SECONDS) as client:
        ema = emad.torch.ModelEMA(model, name=name, client=client)
        for _ in range(2):
            names._ask(client, name, client.show(name)["ranks"])

        def update():
            for _ in range(4):
                ema.update(model)
                ema.flush()

        with pytest.warns(RuntimeWarning, match=f"'{name}': .* asks for this name") as told:
            update()
        assert len(told) == 1

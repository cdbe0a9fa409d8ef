"""One name for two averages. If one training makes both, they go on, the first under another name. A second training has to wait."""

import warnings

import emad.torch
import pytest
import simulated_device
import torch
from conftest import WAIT_SECONDS
from ema_classes import KINDS as CLASSES
from ema_classes import Training, plain
from emad._ema.resume import names
from nodes import running_nodes
from ranks import need_gloo, run_ranks

PROGRAM = """
import sys, warnings
import torch
import torch.distributed as dist
import emad.torch

kind, name, reads = sys.argv[1:]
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
before = first.average()
second = Training(name, 1)
if reads == "reads":
    assert (first.average(), first.ema.name) == (before, name)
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

KINDS = ["copies", "shards", "flat"]


@need_gloo
@pytest.mark.long
@pytest.mark.quick("reads-copies")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("reads", ["reads", "does not read"])
def test_the_first_average_goes_on_under_another_name(daemon, name, kind, reads):
    run_ranks(daemon, ["-c", PROGRAM, kind, name, reads])


@need_gloo
@pytest.mark.long
@pytest.mark.quick("flat")
@pytest.mark.parametrize("kind", KINDS)
def test_the_first_average_goes_on_under_another_name_on_several_nodes(tmp_path, name, kind):
    with running_nodes(tmp_path) as nodes:
        run_ranks(None, ["-c", PROGRAM, kind, name, "reads"], nodes=nodes)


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

        with pytest.warns(RuntimeWarning, match=f"'{name}': .* wants to use this name") as told:
            update()
        assert len(told) == 1


@pytest.mark.parametrize("kind", CLASSES)
def test_an_ema_that_has_lost_its_name_is_read_without_a_new_run(client, name, tmp_path, kind):
    first, alone = (Training(kind, name=one, client=client) for one in (name, f"{name}/alone"))
    early = first.train(2).saved()
    first.train(2), alone.train(4)
    second = Training(kind, 1, name=name, client=client)
    second.ema.load_state_dict(early)
    second.shown()
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.EmadWarning)
        first.ema.flush()
        assert (first.shown(), plain(first.saved())) == (alone.shown(), plain(alone.saved()))
        assert first.ema.save(tmp_path / "ema.safetensors").step == 4
    assert first.ema.name == name and client.show(name)["step"] == 4
    with pytest.warns(emad.UsageWarning, match=f"{name}-2"):
        assert first.train(2).shown() == alone.train(2).shown()


@pytest.mark.parametrize(
    "change",
    [
        lambda training: training.ema.ema[0].bias.zero_(),
        lambda training: setattr(training.ema, "updates", 9),
        lambda training: training.ema.load_state_dict({"ema": training.model.state_dict(), "updates": 1}),
        lambda training: training.ema.score(loss=1),
    ],
    ids=["edit", "count", "load", "score"],
)
def test_an_ema_that_has_lost_its_name_is_changed_under_a_new_one(client, name, change):
    first, alone = (Training("ModelEMA", name=one, client=client).train(3) for one in (name, f"{name}/alone"))
    second = Training("ModelEMA", 1, name=name, client=client).train(1)
    first.shown(), change(alone)
    with pytest.warns(emad.UsageWarning, match=f"{name}-2"):
        change(first), first.train(1)
    assert plain(first.saved()) == plain(alone.train(1).saved())
    assert second.train(1).saved()["updates"] == 2

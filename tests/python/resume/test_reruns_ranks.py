"""Replicas and shards, on one node and on two: the EMA is that of a loop in the script, whatever the name held before."""

import pytest
from nodes import HERE, running_nodes
from ranks import need_dcp, need_gloo, run_ranks

pytestmark = [need_gloo, pytest.mark.long]

PROGRAM = """
import copy, sys, time, warnings
import torch
import torch.distributed as dist
import emad.torch

dist.init_process_group("gloo")
name, layout, directory = sys.argv[1:]
if layout == "shards":
    from torch.distributed.fsdp import fully_shard as wrap
elif layout == "flat":
    from torch.distributed.fsdp import FullyShardedDataParallel
    wrap = lambda net: FullyShardedDataParallel(net, device_id=torch.device("cpu"), use_orig_params=True)
else:
    wrap = torch.nn.parallel.DistributedDataParallel


def whole(tensors):
    return [getattr(one, "full_tensor", one.detach)().detach().clone() for one in tensors]


class Job:
    def __init__(self, seed):
        torch.manual_seed(seed)
        net = torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Tanh(), torch.nn.Linear(16, 16))
        self.model = wrap(net)
        self.optimizer, self.ema = torch.optim.Adam(self.model.parameters(), 0.01), None

    def make(self, name=name, **options):
        options.setdefault("optimizer", self.optimizer)
        self.ema = emad.torch.ModelEMA(self.model, name=name, schedule="constant:decay=0.5", timeout=240, **options)
        self.expected, self.count = whole(self.model.state_dict().values()), 0
        return self

    def train(self):
        for _ in range(3):
            self.optimizer.zero_grad()
            self.model(torch.randn(4, 16)).square().mean().backward()
            self.optimizer.step()
            if self.ema is not None:
                self.ema.update(self.model)
                self.expected, self.count = [(a + w) / 2 for a, w in zip(self.expected, whole(self.model.state_dict().values()))], self.count + 1
        return self

    def load(self, other, optimizer=True):
        self.model.load_state_dict(other.model.state_dict())
        if optimizer:
            self.optimizer.load_state_dict(copy.deepcopy(other.optimizer.state_dict()))
            self.expected, self.count = (other.expected, other.count) if other.ema else (whole(self.model.state_dict().values()), 0)
        return self

    def check(self):
        assert self.ema.updates == self.count, (self.ema.updates, self.count)
        torch.testing.assert_close(whole(self.ema.state_dict()["ema"].values()), self.expected)
        dist.barrier()
        return self

    def end(self):
        self.check().ema.close()
        dist.barrier()
        return self


warnings.simplefilter("error", emad.EmadWarning)
for seed, options in ((0, {}), (0, {}), (1, {}), (1, {"resume": "never"})):
    last = Job(seed).make(**options).check().train().end()
Job(2).make().load(last).check().train().end()  # a resume by name
job = Job(3).make().load(Job(4), optimizer=False).check()  # pretrained weights after the constructor
early = copy.deepcopy(job.train().ema.state_dict()), job.expected
job.train().end()

evaluation = Job(5).make()
evaluation.ema.load_state_dict(early[0])
dist.barrier()
time.sleep(0.3 * dist.get_rank() * (layout == "replicas"))  # rank 0 closes first
torch.testing.assert_close(whole(evaluation.ema.state_dict()["ema"].values()), early[1])
evaluation.ema.close()
dist.barrier()
with emad.Client(timeout=240).view(name, tensors=[], part=True) as view:
    assert view.step == 6, view.step
dist.barrier()
Job(6).make().load(job).train().end()

warnings.simplefilter("ignore", emad.ResumeWarning)
for is_killed in (dist.get_rank() == 1, False):  # a resume fails before its first update, and only one rank ends in good order
    job = Job(5).make()
    job.ema.load_state_dict(early[0])
    job.expected, job.count = early[1], 3
    if is_killed:
        job.ema._engine.resumer.undo.cancel()
    job.end()
Job(7).train().make().check().train().end()  # another network whose EMA starts late
for one, options in ((name, {}), (name + "/new", {}), (name + "/auto", {"resume": "auto"})):  # a checkpoint without an EMA
    job = Job(8).make(one, **options).load(Job(9).train())
    if layout != "replicas":
        job.ema.state_dict()  # shards compare their weights only together; until then the count is a guess, with a warning
    job.check().train().end()
for one in (name, name + "/untold"):  # the same without optimizer=
    Job(10).make(one, optimizer=None).load(Job(11).train()).train().end()

job = Job(12).make()
if layout == "replicas":  # all ranks of a node map one copy of the constructor's weights
    assert "emad-start-" in open("/proc/self/maps").read()
with warnings.catch_warnings(record=True) as caught:
    warnings.simplefilter("always", emad.ResumeWarning)
    step = job.ema.save(f"{directory}/start.safetensors").step
assert (step > 0) == any("previous run" in str(one.message) for one in caught), (step, caught)
dist.barrier()
job.train()
assert "emad-start-" not in open("/proc/self/maps").read()
job.end()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("layout", ["replicas", pytest.param("shards", marks=need_dcp), pytest.param("flat", marks=need_dcp)])
@pytest.mark.parametrize("node_count", [1, 2])
def test_all_ranks_have_the_script_s_own_ema(tmp_path, name, layout, node_count):
    with running_nodes(tmp_path, [HERE] * node_count) as nodes:
        run_ranks(nodes[0], ["-c", PROGRAM, name, layout, tmp_path], nodes=nodes)

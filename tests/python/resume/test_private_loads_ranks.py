"""Replicas and shards, on one node and on two, read a loaded state while the run under its name stays as it is."""

import pytest
from nodes import HERE, running_nodes
from ranks import need_gloo, run_ranks

pytestmark = need_gloo

JOB = """
import copy, sys, time, warnings
import torch
import torch.distributed as dist
import emad.torch
from emad._files.torch_files import map_safetensors

warnings.simplefilter("error", emad.EmadWarning)
dist.init_process_group("gloo")
name, layout, directory, node_count = sys.argv[1:]
rank, client = dist.get_rank(), emad.Client(timeout=240)


def wrap(net):
    if layout == "replicas":
        return torch.nn.parallel.DistributedDataParallel(net)
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

    if layout == "flat":
        return FullyShardedDataParallel(net, device_id=torch.device("cpu"), use_orig_params=True)
    fully_shard(net[0])  # the other layers are replicated, and the ranks share out their pushes
    return fully_shard(net) if layout == "shards" else net


def whole(state):
    whole = {key: getattr(one, "full_tensor", one.detach)() for key, one in state.items()}
    return {key.removeprefix("module."): one.tolist() for key, one in whole.items()}


class Job:
    def __init__(self, seed, checkpoint=None, with_ema=True):
        torch.manual_seed(seed)
        layers = torch.nn.Linear(6, 8), torch.nn.Tanh(), torch.nn.Linear(8, 8), torch.nn.Linear(8, 8)
        layers[3].weight = layers[2].weight
        self.model, self.steps = wrap(torch.nn.Sequential(*layers)), 0
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, foreach=False)
        options = {"profiles": {"slow": "swa"}, "optimizer": self.optimizer, "name": name, "timeout": 240}
        self.ema = emad.torch.ModelEMA(self.model, 0.9, tau=2, **options)
        if checkpoint:
            self.load(checkpoint, with_ema)

    def load(self, checkpoint, with_ema=True):
        weights, state, self.steps = copy.deepcopy(checkpoint)
        self.model.load_state_dict(weights)
        if with_ema:
            self.ema.load_state_dict(state)
        return self

    def train(self, count=3):
        for self.steps in range(self.steps + 1, self.steps + 1 + count):
            self.optimizer.zero_grad()
            self.model(torch.full((2, 6), self.steps / 9)).square().mean().backward()
            self.optimizer.step()
            self.ema.update(self.model)
        return self

    def saved(self):
        return copy.deepcopy((self.model.state_dict(), self.ema.state_dict(), self.steps))

    def check(self, checkpoint):
        expected, state = whole(checkpoint[1]["ema"]), self.ema.state_dict()
        assert (whole(state["ema"]), state["updates"], self.ema.name) == (expected, checkpoint[2], name)
        assert whole(state["emad"]["profiles"]["slow"]) == whole(checkpoint[1]["emad"]["profiles"]["slow"])
        with self.ema.average_parameters(self.model):
            assert whole(self.model.state_dict()) == expected
        if layout != "flat":
            assert whole(self.ema.ema.state_dict()) == expected
        if rank == 1 or node_count == "2":  # on one node a rank may save alone
            path = f"{directory}/{rank * (layout == 'replicas')}.safetensors"
            assert self.ema.save(path).step == checkpoint[2]
            assert whole(map_safetensors(path)[0]) == expected
        dist.barrier()
        return self

    def close(self):
        self.ema.close()
        dist.barrier()


def check_run(step, is_free):
    shown = client.show(name)
    assert (shown["step"], not any(row["present"] for row in shown["ranks"])) == (step, is_free), shown
    dist.barrier()


training, checkpoints = Job(0), []
for _ in range(3):
    checkpoints.append(training.train().saved())
    client.checkpoint(name)
    dist.barrier()
"""

EVALUATIONS = """
training.load(checkpoints[0]).check(checkpoints[0])
check_run(9, is_free=False)
for index in (1, 2):
    checkpoints[index] = training.train().check(checkpoints[index]).saved()
training.close()

evaluation = Job(1)
for index in (0, 2, 1):
    evaluation.load(checkpoints[index]).check(checkpoints[index])
    check_run(9, is_free=True)
evaluation.train().check(checkpoints[2]).ema.score(recall=2)
evaluation.close()

evaluation = Job(2, checkpoints[2], with_ema=False)
evaluation.optimizer.load_state_dict(training.optimizer.state_dict())
with warnings.catch_warnings():
    warnings.simplefilter("ignore", emad.ResumeWarning)  # this process has trained under the name
    if rank == 0 or layout != "replicas" or node_count == "2":
        evaluation.ema.state_dict()
    dist.barrier()
    evaluation.check(checkpoints[2])
    check_run(9, is_free=True)
    evaluation.close()

evaluation = Job(3, checkpoints[0])
evaluation.ema.flush()
check_run(3, is_free=False)
evaluation.check(checkpoints[0]).close()
check_run(9, is_free=True)

evaluation = Job(4, checkpoints[1]).check(checkpoints[1])
if rank == 1 and (node_count == "1" or layout != "replicas"):  # one rank alone scores the stored version
    evaluation.ema.score(recall=1)
    assert [row["step"] for row in client.scores(name)["recall"]["scores"]] == [6, 9]
dist.barrier()
check_run(9, is_free=True)
dist.destroy_process_group()
"""

RANK_0_LOADS = """
for job in (training, None):
    job = job or Job(1)
    for index in (0, 1):
        dist.barrier()
        job.load(checkpoints[index], with_ema=rank == 0)
        dist.barrier()
        job.check(checkpoints[index])
    job.train().check(checkpoints[2]).close()
dist.destroy_process_group()
"""

OUT_OF_STEP = """
try:
    training.ema.load_state_dict(checkpoints[0][1]) if rank else training.ema._engine.topology.gather("another", None)
except emad.Error as error:
    print("refused:", error)
dist.destroy_process_group()
"""

LAYOUTS = [
    pytest.param("replicas", marks=pytest.mark.long),
    "shards",
    *(pytest.param(layout, marks=pytest.mark.long) for layout in ("mixed", "flat")),
]


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("node_count", [pytest.param(1, marks=pytest.mark.long), 2])
def test_all_ranks_read_the_loaded_state_and_others_the_run(tmp_path, layout, node_count):
    with running_nodes(tmp_path, (HERE,) * node_count) as nodes:
        run_ranks(None, ["-c", JOB + EVALUATIONS, "net", layout, tmp_path, str(node_count)], nodes=nodes)


@pytest.mark.long
def test_replicas_read_what_rank_0_alone_has_loaded(own_daemon, tmp_path):
    run_ranks(own_daemon, ["-c", JOB + RANK_0_LOADS, "net", "replicas", tmp_path, "1"])


@pytest.mark.long
def test_ranks_that_come_to_different_exchanges_raise(own_daemon, tmp_path):
    said = run_ranks(own_daemon, ["-c", JOB + OUT_OF_STEP, "net", "shards", tmp_path, "1"])
    assert all("refused:" in one and "'another'" in one for one in said), said

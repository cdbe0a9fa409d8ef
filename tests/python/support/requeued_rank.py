"""One rank of one launch of a job that is preempted and requeued. requeued_job.py starts it."""

import contextlib
import gc
import logging
import os
import signal
import time
import traceback
import warnings
import zlib
from dataclasses import dataclass, field
from pathlib import Path

import emad.torch
import torch
import torch._dynamo
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
import torch.distributed.checkpoint._fsspec_filesystem
from emad._ema import copy_scores
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import init_device_mesh

NAME = "run/net"


@dataclass
class Launch:
    hosts: str  # a letter for each host
    first: int  # the step of the checkpoint to resume from, or 0
    last: int
    parallelism: str = "fsdp"  # or "hsdp", "ddp", "none"
    ranks_per_node: int = 1
    data: dict = field(default_factory=dict)  # by step; steps that are computed again get other weights
    experiment: int = 0  # the weights of two experiments do not resemble each other
    saves: tuple = ()
    scores: dict = field(default_factory=dict)
    written: dict = field(default_factory=dict)  # by step, the nodes whose daemons write a checkpoint
    is_killed: bool = False
    hands_over: tuple = ()  # the steps whose scores are not waited for
    stalled: tuple = ()  # the nodes whose disks write nothing from the first of these scores on
    loads_ema: bool = True
    has_optimizer: bool = True
    before_close: object = None  # a function of the EMA and a client, whose result is reported
    options: dict = field(default_factory=dict)
    script: object = None  # a function to run instead of train()
    ema_class: str = "ModelEMA"
    model_kind: str = "plain"  # see new_net()


class Net(nn.Module):
    """Has tied and frozen weights, and buffers. The rows divide unevenly, and only one rank has a row of the token."""

    def __init__(self):
        super().__init__()
        self.token = nn.Parameter(torch.zeros(1, 1, 12))
        self.up, self.down = nn.Linear(12, 19, bias=False), nn.Linear(12, 19, bias=False)
        self.head, self.norm = nn.Linear(12, 19, bias=False), nn.BatchNorm1d(5).requires_grad_(False)
        self.head.weight = self.up.weight


def new_net(kind):
    net = Net().to(torch.bfloat16 if kind == "bfloat16" else torch.float32)
    net.up.requires_grad_(kind != "frozen and tied")
    if kind == "unusual buffers":
        net.register_buffer("mask", torch.ones(3, 3, dtype=torch.bool))
        net.register_buffer("cache", torch.ones(3), persistent=False)
        net.register_buffer("empty", torch.ones(0))
        net.same_norm = net.norm
    if kind == "activation checkpointing":
        net.down, net.head = checkpoint_wrapper(net.down), checkpoint_wrapper(net.head)
    return net


def new_ema(launch, model, optimizer):
    """Returns the EMA, and a function that updates it."""
    options = {"every": 1, "name": NAME, "timeout": 240, **launch.options}
    if launch.ema_class == "AveragedModel":
        ema = emad.torch.AveragedModel(model, **options)
        return ema, lambda: ema.update_parameters(model)
    if launch.ema_class == "EMAModel":
        ema = emad.torch.EMAModel(model.parameters(), decay=0.9, module=model, optimizer=optimizer, **options)
        return ema, lambda: ema.step(model.parameters())
    if launch.ema_class == "EMA":
        ema = emad.torch.EMA(model, beta=0.9, update_after_step=0, update_every=1, **options)
        return ema, ema.update
    ema = emad.torch.ModelEMA(model, optimizer=optimizer, **{"schedule": "constant:decay=0.9", **options})
    return ema, lambda: ema.update(model)


@torch.no_grad()
def set_weights(net, launch, step):
    """Stands for an optimizer step whose result does not depend on the sharding."""

    def noise(shape, *seed):
        return torch.randn(shape, generator=torch.Generator().manual_seed(zlib.crc32(repr(seed).encode())))

    for name, buffer in net.named_buffers():
        buffer.copy_(noise(buffer.shape, name, step, launch.experiment) if buffer.is_floating_point() else step)
    for name, weight in net.named_parameters():
        values = noise(weight.shape, name, launch.experiment)
        if weight.requires_grad:
            values += noise(weight.shape, name, step, launch.data.get(step, 0)) / 10
        if hasattr(weight, "placements"):
            rows = -(-len(values) // weight.device_mesh.shape[-1])
            values = values[rows * weight.device_mesh.get_coordinate()[-1] :][:rows]
        local(weight).copy_(values)


def local(tensor):
    return tensor.to_local() if hasattr(tensor, "placements") else tensor


def parallel(net, launch):
    if launch.parallelism == "ddp":
        return nn.parallel.DistributedDataParallel(net)
    if launch.parallelism == "hsdp":
        shape = len(launch.hosts), launch.ranks_per_node
        return fully_shard(net, mesh=init_device_mesh("cpu", shape, mesh_dim_names=("replicate", "shard")))
    return fully_shard(net) if launch.parallelism == "fsdp" else net


def train(launch, node, report):
    net = new_net(launch.model_kind)
    model = parallel(net, launch)
    set_weights(net, launch, 0)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    ema, update = new_ema(launch, model, optimizer if launch.has_optimizer else None)
    client = emad.Client(timeout=240)
    if launch.first:
        state = {"model": net.state_dict(), **({"ema": ema.state_dict()} if launch.loads_ema else {})}
        dcp.load(state, checkpoint_id=f"step-{launch.first}")
        net.load_state_dict(state["model"])
        optimizer.load_state_dict(optimizer.state_dict())
        if launch.loads_ema:
            ema.load_state_dict(state["ema"])
    dist.barrier()  # as the first backward pass is
    for step in range(launch.first + 1, launch.last + 1):
        optimizer.step()
        ema.fence()
        set_weights(net, launch, step)
        update()
        if step % 4:
            continue
        # The daemon would skip a snapshot while it writes the one before, which at real sizes is long ago.
        ema.flush()
        while client.show(ema.name)["snapshot_pending"]:
            time.sleep(0.005)
        if step == launch.first + 4:  # At real sizes, the scores that a resume has restored are written by now.
            ema._engine.reader.background_scores.wait()
            dist.barrier()  # Another rank of the node would stall the disk meanwhile.
        if node in launch.stalled and step == launch.hands_over[0]:
            stall_disk()
        if step in launch.scores:
            ema.score(loss=launch.scores[step], wait=step not in launch.hands_over)
        if step in launch.saves:
            dcp.save({"model": net.state_dict(), "ema": ema.state_dict()}, checkpoint_id=f"step-{step}")
        if node in launch.written.get(step, ()):
            client.checkpoint(ema.name)
        dist.barrier()
    report["result"] = launch.before_close and launch.before_close(ema, client)
    state = ema.state_dict()
    report.update(name=ema.name, header=state.get("emad", {}).get("header"))
    if launch.ema_class == "ModelEMA":
        report.update(updates=ema.updates, values={name: local(value).numpy() for name, value in state["ema"].items()})
    dist.barrier()
    if not launch.is_killed:
        ema.close()
    return ema


def finish(ema, client):
    """Waits for the last snapshot as a script's exit does. The ranks of a launch do not exit, but are killed."""
    ema.close()
    dist.barrier()
    while client.show(ema.name)["snapshot_pending"]:
        time.sleep(0.005)


def train_from_foreign_state(launch, node, report):
    """Continues an EMA that YOLO's own class has saved."""
    net = Net()
    model = parallel(net, launch)
    with emad.torch.ModelEMA(model, name=NAME, timeout=240) as ema:
        ema.ema.load_state_dict(net.state_dict())
        ema.updates = launch.first
        for step in range(launch.first + 1, launch.last + 1):
            set_weights(net, launch, step)
            ema.update(model)
        report["updates"] = ema.updates
        dist.barrier()


def daemons_of_this_host():
    wanted, found = f"--state-dir\0{os.environ['EMAD_STATE_DIR']}".encode(), []
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError):
            is_daemon = (process / "comm").read_text() == "emad\n"  # Its keeper has the same command line.
            found += [int(process.name)] * (is_daemon and wanted in (process / "cmdline").read_bytes())
    return found


def wait_on_node_0(ema, client):
    if dist.get_rank() == 0:
        ema._engine.reader.background_scores.wait()


def read_best(ema, client):
    with client.view(ema.name, best="loss") as view:
        return view.step, [row["step"] for row in client.scores(ema.name)["loss"]["scores"]]


def stall_disk():
    """Only the daemons of this host read the settings again."""
    Path(".config/emad").mkdir(parents=True, exist_ok=True)
    (new := Path(f".config/{os.getpid()}")).write_text("[checkpoint]\ncheckpoint-bandwidth=1\n")
    new.replace(".config/emad/emad.conf")
    for daemon in daemons_of_this_host():
        os.kill(daemon, signal.SIGHUP)


def train_several(launch, node, report):
    """Trains two sharded EMAs, whose daemons are killed halfway, and an EMA of this node alone."""
    model, own, environment = parallel(Net(), launch), nn.Linear(2, 2), dict(os.environ)
    emas = [emad.torch.ModelEMA(model, name="sharded-0", timeout=240)]
    daemons = daemons_of_this_host()
    client = emad.Client(timeout=240)
    emas.append(emad.torch.ModelEMA(model, name="sharded-1", client=client))
    for step in range(1, launch.last + 1):
        set_weights(model, launch, step)
        for ema in emas:
            ema.update(model)
            ema.flush()
        if step == launch.last // 2:
            client.checkpoint()
            os.kill(daemons[0], signal.SIGKILL)
    for ema in emas:
        ema.close()
    with client.trainer(f"own-{node}", own.state_dict()) as trainer:
        trainer.push(1, own.state_dict())
    client.checkpoint()
    assert os.environ == environment
    report.update(daemons=len(daemons), closed=local(emas[0].state_dict()["ema"]["up.weight"]).numpy())


def run(pipe, launch, rank, environment, directory):
    """Sends what the rank has seen, and then waits to be killed."""
    gc.freeze()  # A collection would copy all pages that this process shares with the one that it was forked from.
    os.environ.clear()
    os.environ.update(environment)
    os.chdir(directory)
    torch.set_num_threads(1)
    copy_scores._LATE_SECONDS = 240  # A busy machine must not make rank 0 seem to have skipped a score.
    report = {"logged": [], "warned": []}
    handler = logging.Handler()
    handler.emit = lambda record: report["logged"].append(record.getMessage())
    logging.getLogger("emad").addHandler(handler)
    logging.getLogger("emad").setLevel(logging.INFO)
    warnings.simplefilter("always", RuntimeWarning)
    warnings.showwarning = lambda text, *_: isinstance(text, RuntimeWarning) and report["warned"].append(str(text))
    try:
        store = f"file://{directory}/store-{environment['SLURM_JOB_ID']}"
        dist.init_process_group("gloo", store, rank=rank, world_size=int(environment["WORLD_SIZE"]))
        _ema = (launch.script or train)(launch, rank // launch.ranks_per_node, report)
    except Exception:  # noqa: BLE001  # the test is to see it
        report["error"] = traceback.format_exc()
    pipe.send(report)
    signal.pause()

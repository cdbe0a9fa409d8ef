"""Two-rank jobs with default options on the simulated device. As a program, this file is one rank of one launch.

A job is killed after its checkpoint, and resumed by a second launch. Each rank checks its own reads against "Gaps" of
proto/SCHEDULES.md, and its interval against the one that the documentation gives all ranks.
"""

import contextlib
import dataclasses
import json
import math
import os
import random
import sys
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = sys.argv.pop(1).split(":")

import devices
import emad.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from devices import DEVICE
from emad._group import copies
from emad._push import pace
from torch.distributed import fsdp
from torch.distributed.device_mesh import init_device_mesh

DECAY, TAU = 0.999, 4
# The decay of the n-th update.
DECAYS = {
    **dict.fromkeys(("ModelEMA", "lightning", "transformers"), lambda n: DECAY * -math.expm1(-n / TAU)),
    "ModelEmaV3": lambda n: DECAY,
    "AveragedModel": lambda n: 0 if n == 1 else DECAY,
    "EMA": lambda n: min(DECAY, 1 - n ** (-2 / 3)),
    "EMAModel": lambda n: 0 if n == 1 else min(DECAY, n / (n + 9)),
    "ExponentialMovingAverage": lambda n: min(DECAY, (n + 1) / (n + 10)),
}
CALLBACKS, LISTS = ("lightning", "transformers"), ("EMAModel", "ExponentialMovingAverage")
KINDS = {
    "ddp": list(DECAYS),
    "fsdp2": [kind for kind in DECAYS if kind != "transformers"],  # The Trainer shards only on CUDA.
    "fsdp": ["ModelEMA", "ModelEmaV3", "AveragedModel"],
}


@dataclasses.dataclass
class Job:
    name: str
    nodes: int
    layout: str
    kind: str
    outputs: int
    """With 1, rank 1 has only empty shards under FSDP2."""
    has_buffer: bool
    offloads: bool
    has_optimizer: bool
    needs: list
    """By launch and rank: the interval that a rank's copies need. It is 1 if they are fast."""
    nan_step: int
    read_interval: int
    saved: int
    killed: int
    way: str

    @classmethod
    def draw(cls, seed, nodes):
        draw = random.Random(seed)
        layout = draw.choice(["ddp", "ddp", "fsdp2", "fsdp2", "fsdp"])
        kind, saved = draw.choice(KINDS[layout]), pace.TRIAL_UPDATES + draw.choice([-14, -1, 0, 1, 3, 6, 7])
        ways = ["file", "file", "dcp"] + ["rank 0 loads"] * (layout == "ddp" and nodes == 1)
        return cls(
            f"job-{seed}", nodes, layout, kind,
            outputs=draw.choice([1, 3]),
            has_buffer=draw.random() < 0.5,
            offloads=draw.random() < 0.3 and layout == "fsdp2" and kind not in CALLBACKS,
            has_optimizer=draw.random() < 0.7,
            needs=[draw.choices([1, 2, 4, 5, 10], k=2) for _ in range(2)],
            nan_step=draw.choice([0, 0, pace.TRIAL_UPDATES, draw.randint(2, 50)]),
            read_interval=draw.choice([5, 7, 12, 25]),
            saved=saved,
            killed=saved + draw.choice([0, 2, 9]),
            way="file" if kind in CALLBACKS else draw.choice(ways),
        )  # fmt: skip

    @property
    def steps(self):
        return self.saved + pace.TRIAL_UPDATES + 7


class Killed(Exception):
    pass


class Net(torch.nn.Linear):
    def __init__(self, job):
        torch.manual_seed(0)
        super().__init__(6, job.outputs)
        self.register_buffer("level", torch.zeros(2) if job.has_buffer else None)

    def forward(self, x):
        if self.level is not None:
            self.level.add_(0.125)
        return {"loss": (super().forward(x) - 2).square().mean()}


def inputs(step):
    return torch.randn(3, 6, generator=torch.Generator().manual_seed(2 * step + dist.get_rank()))


def own_part(tensor):
    return tensor.detach().to_local() if hasattr(tensor, "to_local") else tensor.detach()


class Reference:
    """Follows one launch of a job on this rank, and computes what its EMA must be."""

    def __init__(self, job, launch, folder):
        self.job, self.launch, self.path = job, launch, folder / f"reference-{dist.get_rank()}"
        self.calls, self.spoiled, self.lag = 0, [], 0
        self.values, self.step, self.chosen = torch.load(self.path) if launch else (None, 0, None)
        if job.way == "dcp" and launch:  # It stores neither the choice nor the step of the values.
            self.step, self.chosen = job.saved, None

    def tensors(self, model):
        return [own_part(one) for one in (*model.parameters(), *(() if self.job.kind in LISTS else model.buffers()))]

    def weights(self, model):
        return [one.cpu().double() for one in self.tensors(model)]

    def begin(self, model):
        self.values = self.values or self.weights(model)

    def before_update(self, step, model):
        job, parameters = self.job, [own_part(one) for one in model.parameters()]
        is_nan = step == job.nan_step
        skips_tensors = job.nodes == 2 and job.layout != "ddp"  # The default guard of shards on several nodes.
        if (step - self.lag) % (self.chosen or 1) == 0 and (skips_tensors or not is_nan):
            decay = math.prod(DECAYS[job.kind](n) for n in range(self.step + 1, step + 1))
            averaged = [decay * old + (1 - decay) * new for old, new in zip(self.values, self.weights(model))]
            kept = len(parameters) if is_nan else 0
            self.values, self.step = self.values[:kept] + averaged[kept:], step
        self.spoiled = [(one, one.clone()) for one in parameters if is_nan]
        for one, _ in self.spoiled:
            one.fill_(math.nan)

    def after_update(self, step, model, ema, save):
        job = self.job
        if self.spoiled:
            ema.fence()
        for one, before in self.spoiled:
            one.copy_(before)
        self.calls += 1
        if (job.kind, job.way, self.launch, self.calls) == ("ModelEmaV3", "dcp", 1, 1):
            # timm's state has no count, so emad infers one from the stored run. It decides which steps are copied.
            self.lag = step - ema._engine.session.record.count.updates
        is_auto = job.kind != "EMA"  # Its interval is update_every.
        if is_auto and self.calls == pace.TRIAL_UPDATES and self.chosen is None:
            self.chosen = max((job.needs[self.launch][rank] for rank in self.measuring_ranks()), default=None)
        assert ema.every == (self.chosen or 1), f"step {step}: every={ema.every} instead of {self.chosen}"
        if step % job.read_interval == 0 or step == job.steps:
            found = self.read(model, ema)
            torch.testing.assert_close(found, self.values, rtol=0, atol=5e-6, msg=f"step {step}: {{}}".format)
            dist.barrier()
        if step == job.saved:
            torch.save((self.values, self.step, self.chosen), self.path)
            save()
            dist.barrier()
        if step == job.killed and not self.launch:
            raise Killed

    def measuring_ranks(self):
        """The ranks that push tensors which are on the device. With offload, only the buffer is there."""
        job = self.job
        pushes_buffer = [0, 1][: job.nodes] if job.has_buffer and job.kind not in LISTS else []
        pushes_parameters = [0] if job.outputs == 1 and job.layout == "fsdp2" else [0, 1]
        return [0] if job.layout == "ddp" else pushes_buffer + ([] if job.offloads else pushes_parameters)

    def read(self, model, ema):
        if self.job.kind != "EMAModel":
            target = model.parameters() if self.job.kind in LISTS else model
            with ema.average_parameters(*[] if self.job.kind == "EMA" else [target]):
                return self.weights(model)
        ema.store(model.parameters())
        ema.copy_to(model.parameters())
        found = self.weights(model)
        ema.restore(model.parameters())
        return found


def distributed(job, net):
    if job.layout == "ddp":
        return torch.nn.parallel.DistributedDataParallel(net)
    if job.layout == "fsdp":
        return fsdp.FullyShardedDataParallel(net, use_orig_params=True, device_id=net.weight.device)
    offload = fsdp.CPUOffloadPolicy() if job.offloads else fsdp.OffloadPolicy()
    return fsdp.fully_shard(net, mesh=init_device_mesh(DEVICE, (2,)), offload_policy=offload)


def ema_of(job, model, **options):
    """Returns the EMA, and a function that updates it."""
    kind, given = getattr(emad.torch, job.kind), model.parameters() if job.kind in LISTS else model
    own = {
        "ModelEMA": {"decay": DECAY, "tau": TAU},
        "AveragedModel": {"avg_fn": emad.torch.ema(DECAY), "use_buffers": True},
        "EMA": {"beta": DECAY, "update_after_step": 0, "update_every": 1},
    }
    options = options if job.kind == "EMA" else {**options, "every": "auto"}
    ema = kind(given, name=job.name, **own.get(job.kind, {"decay": DECAY}), **options)
    update = {
        "AveragedModel": lambda: ema.update_parameters(model),
        "EMAModel": lambda: ema.step(model.parameters()),
        **dict.fromkeys(("EMA", "ExponentialMovingAverage"), lambda: ema.update()),
    }
    return ema, update.get(job.kind, lambda: ema.update(model))


def in_a_loop(job, reference, folder, alive):
    rank, model = dist.get_rank(), distributed(job, Net(job).to(DEVICE))
    optimizer = torch.optim.SGD(model.parameters(), 0.05)
    ema, update = ema_of(job, model, **({"optimizer": optimizer, "non_blocking": True} if job.has_optimizer else {}))
    alive.append((ema, model, optimizer))

    def save():
        torch.save([own_part(one).cpu() for one in (*model.parameters(), *model.buffers())], folder / f"model-{rank}")
        if job.way == "dcp":
            dcp.save({"ema": ema.state_dict()}, checkpoint_id=folder / "ema")
        else:
            torch.save(ema.state_dict(), folder / f"ema-{rank}")

    if reference.launch:
        for one, value in zip((*model.parameters(), *model.buffers()), torch.load(folder / f"model-{rank}")):
            own_part(one).copy_(value)
        if job.way == "dcp":
            dcp.load(state := {"ema": ema.state_dict()}, checkpoint_id=folder / "ema")
            ema.load_state_dict(state["ema"])
        elif job.way == "file" or rank == 0:
            ema.load_state_dict(torch.load(folder / f"ema-{rank}", weights_only=False))
    reference.begin(model)
    for step in range(job.saved * reference.launch + 1, job.steps + 1):
        optimizer.zero_grad()
        model(inputs(step).to(DEVICE))["loss"].backward()
        optimizer.step()
        reference.before_update(step, model)
        update()
        reference.after_update(step, model, ema, save)


def with_lightning(job, reference, folder, alive):
    import emad.lightning
    from lightning import pytorch as pl
    from simulated_lightning import Simulated, SimulatedDDP

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net(job).to(DEVICE)

        def configure_model(self):
            if job.layout == "fsdp2":
                fsdp.fully_shard(self.net, mesh=self.device_mesh["data_parallel"])

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.05, momentum=0.1)

        def training_step(self, *_):
            return self.net(inputs(self.global_step + 1).to(DEVICE))

    def after(trainer, module, *_):
        reference.after_update(trainer.global_step, module, callback.ema, lambda: trainer.save_checkpoint(path))

    path, callback = folder / "last.ckpt", emad.lightning.EMACallback(job.name, DECAY, tau=TAU, every="auto")
    before = pl.callbacks.LambdaCallback(
        on_train_start=lambda _, module: reference.begin(module),
        on_train_batch_end=lambda trainer, module, *_: reference.before_update(trainer.global_step, module),
    )
    is_ddp = job.layout == "ddp"
    trainer = pl.Trainer(
        accelerator=Simulated(), devices=2 // job.nodes, num_nodes=job.nodes, max_steps=job.steps,
        strategy=SimulatedDDP() if is_ddp else pl.strategies.ModelParallelStrategy(2, 1, False),
        callbacks=[before, callback, pl.callbacks.LambdaCallback(on_train_batch_end=after)],
        logger=False, enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    alive.append(trainer)
    trainer.fit(Module(), range(1000), ckpt_path=path if reference.launch else None)


def with_transformers(job, reference, folder, alive):
    import emad.transformers
    import transformers

    class Before(transformers.TrainerCallback):
        def on_train_begin(self, *_, model, **__):
            reference.begin(model)

        def on_step_end(self, _, state, control, model, **__):
            reference.before_update(state.global_step, model)

    class After(transformers.TrainerCallback):
        def on_step_end(self, _, state, control, model, **__):
            # The Trainer saves after this hook, so the launch ends a step later.
            with contextlib.suppress(Killed):
                reference.after_update(state.global_step, model, callback.ema, lambda: None)
            control.should_save = state.global_step == job.saved
            if state.global_step > job.killed and not reference.launch:
                raise Killed

    # Accelerate has no DDP for an unknown device. So it is set up as for several CPUs, but with this device.
    os.environ.update(ACCELERATE_TORCH_DEVICE=str(torch.empty(0, device=DEVICE).device), ACCELERATE_USE_CPU="true")
    arguments = transformers.TrainingArguments(
        str(folder), max_steps=job.steps, per_device_train_batch_size=3, learning_rate=0.05, optim="sgd",
        save_strategy="no", report_to=[], disable_tqdm=True, dataloader_pin_memory=False, ddp_backend="gloo",
    )  # fmt: skip
    del os.environ["ACCELERATE_USE_CPU"]
    assert arguments.device.type == DEVICE and arguments.parallel_mode.value == "distributed"
    data = [{"x": row} for step in range(20) for row in inputs(step)]
    trainer = transformers.Trainer(Net(job), arguments, train_dataset=data, callbacks=[Before()])
    trainer.add_callback(callback := emad.transformers.EMACallback(trainer, job.name, DECAY, tau=TAU, every="auto"))
    trainer.add_callback(After())
    alive.append(trainer)
    trainer.train(str(folder / f"checkpoint-{job.saved}") if reference.launch else None)


def main(directory, launch, environment):
    os.environ.update(json.loads(environment))
    jobs, rank = [Job(**one) for one in json.loads(Path(directory, "jobs").read_text())], int(os.environ["RANK"])
    per_node, alive = 2 // jobs[0].nodes, []
    os.environ.update(LOCAL_WORLD_SIZE=str(per_node), GROUP_RANK=str(rank // per_node), TORCHELASTIC_RUN_ID="job")
    copies._NOTE_SECONDS_MIN = 3600  # A rank that waits in vain makes the test time out.
    devices.join_ranks(DEVICE)
    torch.accelerator.set_device_index(rank % per_node)
    for job in jobs:
        print(f"launch {launch} of {job}", flush=True)
        slowness = pace.Slowness(0.1, pace.Cost(queue=0.1), 0.5, job.needs[int(launch)][rank])
        pace.Trial.finding = lambda _, found=slowness if slowness.every > 1 else None: found
        (folder := Path(directory, job.name)).mkdir(exist_ok=True)
        train = {"lightning": with_lightning, "transformers": with_transformers}.get(job.kind, in_a_loop)
        with contextlib.suppress(Killed):
            train(job, Reference(job, int(launch), folder), folder, alive)
        dist.barrier()
    os._exit(0)  # Nothing is closed, as after a kill.


if __name__ == "__main__":
    main(*sys.argv[1:])

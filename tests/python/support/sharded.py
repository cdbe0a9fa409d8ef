"""One rank of trainings that hold their model together: test_shards.py starts two, and says which layouts to try.

Each layout trains for some steps. The average must be, bit for bit, that of the whole tensors, which are put together by
collectives here. Prints the layouts that were right. EMAD_TEST_PLACE names the device of the models; by default it is the CPU.
"""

import concurrent.futures
import contextlib
import os
import shutil
import sys
import tempfile
import threading
import unittest.mock
import warnings

sys.path.insert(0, os.path.dirname(sys.path[0]))

import devices
import emad
import emad.torch
import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from safetensors.torch import load_file
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import (
    FullyShardedDataParallel,
    MixedPrecisionPolicy,
    fully_shard,
)
from torch.distributed.fsdp.wrap import ModuleWrapPolicy
from torch.distributed.tensor import (
    DTensor,
    Partial,
    Replicate,
    Shard,
    distribute_tensor,
)
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    parallelize_module,
)
from torch.distributed.tensor.placement_types import _StridedShard

SECONDS = 240  # how long anything may take on a busy machine: only what never comes is late
STEPS = 3
WIDTH, HIDDEN = 6, 10
WORDS = 7  # not divisible by the number of ranks
FLAT = ("flat_parameters", "flat_parameters_alone", "partitioned")  # layouts that cannot be copied

PLACE = os.environ.get("EMAD_TEST_PLACE", "cpu")
devices.join_ranks(PLACE)
rank, world = dist.get_rank(), dist.get_world_size()
flat = init_device_mesh(PLACE, (world,))
client = emad.Client(timeout=SECONDS)
nodes = os.environ["EMAD_NODES"].split()
reader = emad.Client(nodes, timeout=SECONDS) if nodes else client


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.norm = nn.LayerNorm(WIDTH)
        self.up = nn.Linear(WIDTH, HIDDEN)
        self.down = nn.Linear(HIDDEN, WIDTH)
        self.scale = nn.Parameter(torch.ones(1))  # too small to be divided: one rank has it
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))

    def forward(self, x):
        return x + self.scale * self.down(torch.relu(self.up(self.norm(x))))


class Net(nn.Module):
    """Has tied weights, frozen ones, and buffers."""

    def __init__(self):
        super().__init__()
        self.embed = nn.Embedding(WORDS, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(2))
        self.head = nn.Linear(WIDTH, WORDS, bias=False)
        self.head.weight = self.embed.weight
        self.register_buffer("running", torch.zeros(WIDTH))
        self.blocks[0].norm.requires_grad_(False)

    def forward(self, ids):
        if self.training:
            with torch.no_grad():
                self.running += 0.1
                self.blocks[0].seen += 1
        x = self.embed(ids)
        for block in self.blocks:
            x = block(x)
        return self.head(x)


def net():
    torch.manual_seed(0)
    return Net().to(PLACE)


def sharded(model, **options):
    for block in model.blocks:
        fully_shard(block, **options)
    return fully_shard(model, **options)


class Grown(nn.Module):
    """Its weights change without gradients, for layouts in which PyTorch has no layers."""

    def __init__(self, **tensors):
        super().__init__()
        for name, tensor in tensors.items():
            self.register_parameter(name, nn.Parameter(tensor.to(PLACE)))

    def grow(self):
        with torch.no_grad():
            for parameter in self.parameters():
                parameter.mul_(1.5)

    def whole(self):
        return whole(self.state_dict())

    def forward(self, _ids):
        return torch.stack([tensor.sum() for tensor in self.whole().values()])


class Partitioned(Grown):
    """As DeepSpeed's ZeRO-3 leaves parameters: without elements, and a part of their values beside each."""

    def __init__(self, **tensors):
        super().__init__(**tensors)
        for parameter in self.parameters():
            values = parameter.detach().flatten()
            count = -(-values.numel() // world)
            padded = torch.cat([values, values.new_zeros(count * world - values.numel())])
            parameter.ds_shape, parameter.ds_numel = parameter.shape, values.numel()
            parameter.ds_tensor = padded[count * rank : count * (rank + 1)].clone()
            parameter.data = values.new_empty(0)

    def grow(self):
        for parameter in self.parameters():
            parameter.ds_tensor.mul_(1.5)

    def whole(self):
        found = {}
        for name, parameter in self.named_parameters():
            parts = [torch.empty_like(parameter.ds_tensor) for _ in range(world)]
            dist.all_gather(parts, parameter.ds_tensor)
            found[name] = torch.cat(parts)[: parameter.ds_numel].view(parameter.ds_shape).cpu()
        return found


def train(model, optimizer, generator):
    if isinstance(model, Grown):
        model.grow()
        return
    optimizer.zero_grad()
    ids = torch.randint(0, WORDS, (4,), generator=generator).to(PLACE)
    model(ids).float().square().mean().backward()
    optimizer.step()


def whole(state):
    """Copies of the whole tensors, on every rank."""
    names = (name.replace("_orig_mod.", "").replace("_fsdp_wrapped_module.", "") for name in state)
    return dict(zip(names, map(devices.on_cpu, state.values())))


def whole_of(model):
    """Copies of a model's whole state, on every rank."""
    if isinstance(model, Grown):
        return model.whole()
    if not isinstance(model, FullyShardedDataParallel):
        return whole(model.state_dict())
    with FullyShardedDataParallel.summon_full_params(model, writeback=False):
        return whole({**dict(model.named_parameters(remove_duplicate=False)), **dict(model.named_buffers())})


def floating(state):
    return {name: tensor for name, tensor in state.items() if tensor.is_floating_point()}


def averaged(average, state):
    for name, tensor in state.items():
        is_float = tensor.is_floating_point()
        average[name] = average[name].float() + (tensor.float() - average[name].float()) * 0.25 if is_float else tensor


def assert_equal(found, expected):
    assert found.keys() == expected.keys(), found.keys() ^ expected.keys()
    for name, tensor in expected.items():
        assert torch.equal(found[name], tensor.to(found[name].dtype)), name
        assert found[name].shape == tensor.shape, name


def check_copy(ema, model, expected, ids, output, is_flat):
    """The average as a module, where there can be one."""
    try:
        copy = ema.ema
    except TypeError as error:
        assert is_flat and "use average_parameters(model)" in str(error), error
        return
    assert not is_flat
    assert_equal(whole(copy.state_dict()), expected)
    heard = []
    hooks = [layer.register_forward_pre_hook(lambda *_: heard.append(None)) for layer in model.modules()]
    assert torch.equal(copy(ids), output)
    assert not heard, "hooks that the model gets later are not the averaged module's"
    assert all(hook.id in layer._forward_pre_hooks for hook, layer in zip(hooks, model.modules()))
    for hook in hooks:
        hook.remove()
    assert ema.ema is copy


def check(layout, model):
    """Trains a model, and looks at its average in every way in which a rank can."""
    # Ranks that compute one layer together have the same data.
    seed = {
        "tensor_parallel": 0,
        "copies_of_tensor_parallel": 0,
        "tensor_parallel_sharded": rank // 2,
        "tensor_parallel_head": rank // 2,
    }.get(layout, rank)
    generator = torch.Generator().manual_seed(seed)
    trained = [] if isinstance(model, Grown) else [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, lr=0.1, foreach=False) if trained else None
    name = f"shards/{layout}"
    ema = emad.torch.ModelEMA(model, optimizer=optimizer, name=name, schedule="constant:decay=0.75", client=client)
    expected = whole_of(model)
    for _ in range(STEPS):
        train(model, optimizer, generator)
        ema.update(model)
        averaged(expected, whole_of(model))

    raw = whole_of(model)
    ids = torch.arange(WORDS).to(PLACE)
    model.eval()
    with torch.no_grad():
        output = model(ids)  # the outermost module keeps whole parameters from here on
        ema.update(model)
        averaged(expected, raw)
        with ema.average_parameters(model):
            assert_equal(whole_of(model), expected)
            averaged_output = model(ids)
            assert not torch.equal(averaged_output, output)
        assert torch.equal(model(ids), output)
        check_copy(ema, model, expected, ids, averaged_output, is_flat=layout in FLAT)
        assert torch.equal(model(ids), output)
    assert_equal(whole_of(model), raw)
    with reader.view(name) as view:
        assert view.step == STEPS + 1
        assert_equal(view.state_dict(), expected)
    assert client.show(name)["world"] == world // max(
        1, len(nodes)
    )  # however many boxes of a tensor a process has, it is one rank
    assert_equal(whole(ema.state_dict()["ema"]), expected)

    with reader.view(name, module=model, group=dist.group.WORLD) as view:
        view.load_into(model)
    assert_equal(whole_of(model), expected)
    ema.close()


def fsdp():
    return sharded(net(), mesh=flat)


def fsdp_mixed():
    return sharded(net(), mesh=flat, mp_policy=MixedPrecisionPolicy(param_dtype=torch.bfloat16))


def fsdp_bfloat16():
    return sharded(net().to(torch.bfloat16), mesh=flat)


def fsdp_compiled():
    return torch.compile(sharded(net(), mesh=flat), backend="eager")


def hybrid():
    """Replicas of shards."""
    return sharded(net(), mesh=init_device_mesh(PLACE, (2, world // 2), mesh_dim_names=("copies", "parts")))


def tensor_parallel(mesh=flat):
    model = net()
    for block in model.blocks:
        parallelize_module(block, mesh, {"up": ColwiseParallel(), "down": RowwiseParallel()})
    return model


def tensor_parallel_sharded():
    mesh = init_device_mesh(PLACE, (world // 2, 2), mesh_dim_names=("fsdp", "tp"))
    return sharded(tensor_parallel(mesh["tp"]), mesh=mesh["fsdp"])


def tensor_parallel_head():
    """The outermost module keeps its own layers together after a forward pass. What is left then is spread over one dimension."""
    mesh = init_device_mesh(PLACE, (world // 2, 2), mesh_dim_names=("fsdp", "tp"))
    model = parallelize_module(net(), mesh["tp"], {"head": ColwiseParallel(output_layouts=Replicate())})
    return sharded(model, mesh=mesh["fsdp"])


def flat_parameters():
    policy = ModuleWrapPolicy({Block})
    return FullyShardedDataParallel(
        net(), auto_wrap_policy=policy, use_orig_params=True, device_id=torch.empty(0, device=PLACE).device
    )


def flat_parameters_alone():
    model = net().requires_grad_(True)
    return FullyShardedDataParallel(
        model, auto_wrap_policy=ModuleWrapPolicy({Block}), device_id=torch.empty(0, device=PLACE).device
    )


def summoned():
    """Scripts put the whole parameters together for an update, as averages in the process need them."""
    for model in (flat_parameters(), flat_parameters_alone()):
        with emad.torch.ModelEMA(
            model, name="shards/summoned", schedule="constant:decay=0", client=client, resume="never"
        ) as ema:
            train(
                model, torch.optim.SGD(model.parameters(), lr=0.1, foreach=False), torch.Generator().manual_seed(rank)
            )
            with FullyShardedDataParallel.summon_full_params(model, writeback=False):
                ema.update(model)
            assert_equal(whole(ema.state_dict()["ema"]), whole_of(model))
        dist.barrier()


def written_in_a_swap():
    """The end of a swap undoes a write into gathered parameters, even one that FSDP has written back to the shards."""
    for model in (flat_parameters(), flat_parameters_alone()):
        with emad.torch.ModelEMA(model, name="shards/written", client=client, resume="never") as ema:
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1, foreach=False)
            for _ in range(2):
                train(model, optimizer, torch.Generator().manual_seed(rank))
                ema.update(model)
            weights, average = whole_of(model), whole(ema.state_dict()["ema"])
            with ema.average_parameters(model), torch.no_grad():
                model(torch.arange(WORDS).to(PLACE))
                with FullyShardedDataParallel.summon_full_params(model):
                    for parameter in model.parameters():
                        parameter *= 2
            assert_equal(whole_of(model), weights)
            assert_equal(whole(ema.state_dict()["ema"]), average)
        dist.barrier()


def kept_tensors():
    """What one rank keeps of the averaged module is current, in any thread, and the others need not know of it."""
    model, generator = fsdp(), torch.Generator().manual_seed(rank)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=False)  # 0.1 can diverge on four ranks
    options = {"name": "shards/kept", "schedule": "constant:decay=0.75", "client": client, "resume": "never"}
    with emad.torch.ModelEMA(model, **options) as ema:
        expected, (name, parameter) = whole_of(model), next(ema.ema.named_parameters())

        def step():
            train(model, optimizer, generator)
            ema.update(model)
            averaged(expected, whole_of(model))

        def check_own(read, values):
            assert rank or torch.equal(read().cpu(), values[name].chunk(world)[0])

        def in_thread(read):
            with concurrent.futures.ThreadPoolExecutor(1) as pool:
                return pool.submit(read).result()

        with unittest.mock.patch.object(emad.Client, "view", side_effect=AssertionError("nobody has read")):
            for _ in range(STEPS):
                step()
        for read in (lambda: parameter.to_local().clone(), lambda: ema.ema.state_dict()[name].to_local()):
            step()
            check_own(lambda read=read: in_thread(read), expected)
            assert_equal(whole(ema.ema.state_dict()), expected)

        alias = None if rank else parameter.data.to_local()
        step()
        state, saved = ema.state_dict(), dict(expected)
        step()
        check_own(lambda: alias, expected)
        assert_equal(whole(ema.ema.state_dict()), expected)
        ema.load_state_dict(state)
        check_own(lambda: alias, saved)

        alias, expected = parameter.data.to_local(), saved
        step()
        alias.add_(1)
        for tied in (name, "head.weight"):
            expected[tied] = expected[tied] + 1
        assert_equal(whole(ema.ema.state_dict()), expected)
        step()
        assert_equal(whole(ema.state_dict()["ema"]), expected)


def statistics_in_a_swap():
    """A sharded EMA cannot take recomputed statistics, so it refuses their score."""
    model = fully_shard(nn.Sequential(nn.Linear(4, 4), nn.BatchNorm1d(4)).to(PLACE))
    with emad.torch.ModelEMA(model, name="shards/statistics", client=client, resume="never") as ema:
        ema.update(model)
        with ema.average_parameters(model), torch.no_grad():
            model.eval()(torch.rand(8, 4).to(PLACE))
            ema.score(loss=2)
            model.train()(torch.rand(8, 4).to(PLACE))
            with pytest.raises(ValueError, match="has changed inside average_parameters"):
                ema.score(loss=1)
        dist.barrier()


def flat_shards_are_no_replicas():
    """Their shapes are the same on all ranks. A list of them is averaged by each rank for itself, so the ranks cannot share a name."""
    parameters, options = list(flat_parameters_alone().parameters()), {"name": "shards/no_replicas", "client": client}
    first = emad.torch.ExponentialMovingAverage(parameters, 0.5, **options) if rank == 0 else contextlib.nullcontext()
    dist.barrier()
    with first, unittest.mock.patch("emad._ema.resume.names.PATIENCE_SECONDS", 0):
        if rank:
            with pytest.raises(emad.ExistsError):
                emad.torch.ExponentialMovingAverage(parameters, 0.5, **options)
        dist.barrier()


def fused():
    """Heads of q, k and v in one tensor: each rank has three boxes of it."""
    weight = torch.arange(12.0 * WIDTH).view(12, WIDTH)
    return Grown(qkv=distribute_tensor(weight, flat, [_StridedShard(0, split_factor=3)]))


def experts():
    return Grown(experts=distribute_tensor(torch.ones(4, 3, 5), flat, [Shard(0)]), router=torch.ones(4, 3))


def partitioned():
    torch.manual_seed(0)
    return Partitioned(cube=torch.randn(3, 5, 3), bias=torch.randn(5), scale=torch.randn(()))


def stages():
    """A pipeline: each rank has tensors of its own, and nothing in them shows that they are one model."""
    model = Grown(**{f"stage{rank}": torch.full((2, 3), float(rank + 1))})
    options = {"name": "shards/stages", "schedule": "constant:decay=0", "client": client}
    with emad.torch.ModelEMA(model, group=dist.group.WORLD, **options) as ema:
        model.grow()
        ema.update(model)
        raw = model.whole()
        with ema.average_parameters(model):
            assert_equal(model.whole(), raw)
        with reader.view("shards/stages") as view:
            assert_equal(
                view.state_dict(), {f"stage{one}": torch.full((2, 3), 1.5 * (one + 1)) for one in range(world)}
            )


def saved():
    """The file is that which a single daemon writes, whatever node has which part."""
    for make in (fsdp, flat_parameters):
        model = make()
        folder = [tempfile.mkdtemp() if rank == 0 else None]
        dist.broadcast_object_list(folder)
        with emad.torch.ModelEMA(model, name=f"shards/saved/{make.__name__}", client=client) as ema:
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.abs_().mul_(-1e5)  # Only negative values, as of masks, may overflow.
            ema.update(model)
            expected = whole(ema.state_dict()["ema"])
            for dtype in (None, torch.float16):
                with warnings.catch_warnings():
                    warnings.simplefilter("ignore")  # some values are too large for float16
                    written = ema.save(f"{folder[0]}/average.safetensors", dtype=dtype)
                found = load_file(f"{folder[0]}/average.safetensors")
                assert_equal(found, {name: to_half(tensor) if dtype else tensor for name, tensor in expected.items()})
                assert (written.step, written.updates) == (1, 1)
                assert written.overflow_count == sum(int(tensor.isinf().sum()) for tensor in found.values())
                assert (written.overflow_count > 0) == (dtype is not None)
                dist.barrier()
            with torch.no_grad():  # Only the last rank, which does not write the file, gets such values.
                for parameter in model.parameters() if dist.get_rank() == dist.get_world_size() - 1 else ():
                    getattr(parameter, "to_local", parameter.detach)().fill_(1e9)
            ema.update(model)
            try:
                ema.save(f"{folder[0]}/average.safetensors", dtype=torch.float16)
            except emad.Error as error:
                assert "is too large for F16" in str(error), error
            dist.barrier()
            assert_equal(load_file(f"{folder[0]}/average.safetensors"), found)
            assert os.listdir(folder[0]) == ["average.safetensors"]
            try:
                ema.save("/dev/null/none")
            except (emad.Error, OSError) as error:
                assert "/dev/null" in str(error), error
            else:
                raise AssertionError("there is no such folder")
        if nodes:
            alone = f"shards/alone/{make.__name__}"
            with emad.Client(timeout=5) as hasty, emad.torch.ModelEMA(model, name=alone, client=hasty) as ema:
                if rank == 0:
                    try:
                        ema.save(f"{folder[0]}/average.safetensors")
                    except emad.TimeoutError as error:
                        assert "save() needs all 4 ranks" in str(error), error
                    else:
                        raise AssertionError("it was saved without the other ranks")
                dist.barrier()
        dist.barrier()
        if rank == 0:
            shutil.rmtree(folder[0])


def to_half(tensor):
    return tensor.half() if tensor.is_floating_point() else tensor


def doubled(name, tensor):
    return tensor if name.endswith(("running", "seen")) else tensor * 2


def checkpointed():
    """Averages go through torch.distributed.checkpoint into tensors of any layout, and begin an average anew."""
    model = fsdp()
    folder = [tempfile.mkdtemp() if rank == 0 else None]
    dist.broadcast_object_list(folder)
    with emad.torch.ModelEMA(model, name="shards/checkpointed", client=client) as ema:
        train(model, torch.optim.SGD(model.parameters(), lr=0.1, foreach=False), torch.Generator().manual_seed(rank))
        ema.update(model)
        saved = ema.state_dict()
        expected = whole(saved["ema"])
        dcp.save(saved, checkpoint_id=folder[0])

        plain = {"ema": {name: torch.zeros_like(tensor) for name, tensor in expected.items()}, "updates": 0}
        dcp.load(plain, checkpoint_id=folder[0])
        assert_equal(plain["ema"], expected)
        assert plain["updates"] == 1

        train(model, torch.optim.SGD(model.parameters(), lr=0.1, foreach=False), torch.Generator().manual_seed(rank))
        ema.update(model)
        sharded_state = ema.state_dict()
        assert sharded_state["updates"] == 2
        dcp.load(sharded_state, checkpoint_id=folder[0])
        for state in (sharded_state, plain):
            ema.load_state_dict(state)
            assert ema.updates == 1
            assert_equal(whole(ema.state_dict()["ema"]), expected)
        ema.copy_to(model)
        assert_equal(whole_of(model), {**whole_of(model), **floating(expected)})
        ema.update(model)
        ema.ema.load_state_dict(sharded_state["ema"])  # scripts of YOLO resume by these two lines
        ema.updates = 5
        assert_equal(whole(ema.state_dict()["ema"]), expected)
        with torch.no_grad():
            for parameter in ema.ema.parameters():
                parameter.mul_(2)
        assert_equal(whole(ema.state_dict()["ema"]), {name: doubled(name, tensor) for name, tensor in expected.items()})
    dist.barrier()
    if rank == 0:
        shutil.rmtree(folder[0])


def restored():
    """Flat parts have no DTensors, and take their averages back nevertheless."""
    torch.use_deterministic_algorithms(True)  # torch.empty() then gives NaN, as it otherwise does only by chance
    for make in (flat_parameters, partitioned):
        model = make()
        with emad.torch.ModelEMA(model, name=f"shards/restored/{make.__name__}", client=client) as ema:
            saved = ema.state_dict()
            expected = whole(saved["ema"])
            with torch.no_grad():
                for parameter in model.parameters():
                    getattr(parameter, "ds_tensor", parameter).mul_(2)
            ema.update(model)
            ema.load_state_dict(saved)
            assert_equal(whole(ema.state_dict()["ema"]), expected)
    torch.use_deterministic_algorithms(False)


def continued():
    """A training that restarts in another layout goes on with its average."""
    options = {"name": "shards/continued", "schedule": "constant:decay=0.75", "client": client}
    expected = None
    for make, resume in ((fsdp, "never"), (tensor_parallel, "adapt"), (flat_parameters, "adapt")):
        model = make()
        with emad.torch.ModelEMA(model, resume=resume, **options) as ema:
            expected = expected or whole_of(model)
            train(model, torch.optim.SGD(model.parameters(), lr=0.1, foreach=False), torch.Generator().manual_seed(0))
            ema.update(model)
            averaged(expected, whole_of(model))
            assert_equal(whole(ema.state_dict()["ema"]), expected)
        dist.barrier()


def spread_in_another_way():
    """A training restarts in other layouts, on several nodes too, and goes on with exactly the same averages of all profiles."""
    profiles = {"slow": "constant:decay=0.5,cadence=3", "mean": "swa", "late": "yolo:decay=0.9,tau=5;drop=*.seen"}
    options = {"name": "shards/spread", "schedule": "constant:decay=0.75", "profiles": profiles, "client": client}
    layouts = fsdp, tensor_parallel_sharded, flat_parameters, hybrid, fsdp
    for round, make in enumerate(layouts):
        model = make()
        if round > 0:  # A job that ends before its first update leaves the run as it is.
            with emad.torch.ModelEMA(model, **options) as ema:
                assert ema.updates == 2 * round
        whole_model = net()
        with (
            emad.torch.ModelEMA(model, resume="adapt", **options) as ema,
            emad.torch.ModelEMA(
                whole_model, resume="auto" if round else "never", **{**options, "name": f"shards/whole{rank}"}
            ) as reference,
        ):
            assert ema.updates == reference.updates == 2 * round
            for step in range(3):
                for profile in ("ema", *profiles):
                    with (
                        reader.view(options["name"], profile) as found,
                        client.view(reference.name, profile) as expected,
                    ):
                        assert (found.step, found.updates) == (expected.step, expected.updates), profile
                        assert_equal(found.state_dict(), expected.state_dict())
                dist.barrier()
                if step < 2:
                    train(
                        model,
                        torch.optim.SGD(model.parameters(), lr=0.1, foreach=False),
                        torch.Generator().manual_seed(0),
                    )
                    ema.update(model)
                    whole_model.load_state_dict(whole_of(model))
                    reference.update(whole_model)
                    ema.flush()
                    reference.flush()
                    dist.barrier()


def refused():
    """If one rank has a tensor that cannot be averaged, all ranks hear of it, and none waits."""
    model = fsdp()
    if rank == 1:
        partial = DTensor.from_local(torch.ones(2), flat, [Partial()])
        model.register_buffer("partial", partial)
    try:
        emad.torch.ModelEMA(model, name="shards/refused", client=client)
    except TypeError as error:
        assert "partial" in str(error), error
        assert rank == 1 or "rank 1" in str(error), error
    else:
        raise AssertionError("it was not refused")


def unregistered():
    """If one rank does not reach the daemon, all ranks hear of it, and none waits."""
    options = {"url": os.environ["EMAD_SOCKET"] + ".absent", "timeout": 0.1} if rank == 1 else {"client": client}
    try:
        emad.torch.ModelEMA(fsdp(), name="shards/unregistered", **options)
    except emad.Error as error:
        assert isinstance(error, emad.AwayError) == (rank == 1), error
        assert rank == 1 or "rank 1 could not set up the EMA" in str(error), error
    else:
        raise AssertionError("a rank is missing")


def refused_on_one_node():
    """What one node's daemon refuses, the other averages, and a view has the newest step of both."""
    model = Grown(weight=distribute_tensor(torch.ones(4, 2), flat, [Shard(0)]))
    options = {"name": "shards/refused_on_one_node", "schedule": "constant:decay=0.5", "client": client}
    average, averaged_steps, averages = torch.ones(4, 2), [0, 0], {}
    with warnings.catch_warnings(), emad.torch.ModelEMA(model, guards="loss_max=1,norm_jump=50", **options) as ema:
        warnings.simplefilter("ignore")  # each refused snapshot is warned of
        for step, trouble in enumerate(("", "nan", "", "loss", "jump", "", "nan"), 1):
            model.grow()
            own, is_here = model.weight.to_local().detach(), trouble and rank == step % world
            raw = own.clone()
            if is_here and trouble != "loss":
                own.mul_(float("nan") if trouble == "nan" else 1000)
            ema.update(model, loss=2 if is_here and trouble == "loss" else 0)
            own.copy_(raw)
            whole = model.whole()["weight"]
            for node, rows in enumerate((slice(2), slice(2, 4))):
                if (
                    not trouble or step % world // 2 != node
                ):  # this snapshot also counts for those that were refused before it
                    average[rows] += (whole[rows] - average[rows]) * (1 - 0.5 ** (step - averaged_steps[node]))
                    averaged_steps[node] = step
            averages[step] = average.clone()
            ema.flush()
            dist.barrier()
            with reader.view(options["name"]) as view:
                assert view.step == min(averaged_steps), (step, view.step)
                assert torch.equal(view.tensor("weight"), averages[view.step]), step
            dist.barrier()


def tensors_left_out():
    """A tensor of which one rank has a NaN keeps its old average on that rank's node, and all else goes on."""
    tensors = {name: distribute_tensor(torch.ones(8, 2), flat, [Shard(0)]) for name in ("a", "b")}
    model, options = (
        Grown(**tensors),
        {"name": "shards/tensors_left_out", "schedule": "constant:decay=0.5", "client": client},
    )
    expected = {name: torch.ones(8, 2) for name in tensors}
    with warnings.catch_warnings(), emad.torch.ModelEMA(model, guards="nonfinite=skip-tensor", **options) as ema:
        warnings.simplefilter("ignore")  # of what is left out
        for step, spoiled in enumerate(({}, {"a": 0}, {"b": world - 1}, {"a": 1, "b": 2}, {}), 1):
            model.grow()
            for name, value in model.whole().items():
                for node, rows in enumerate((slice(4), slice(4, 8))):
                    if name not in spoiled or spoiled[name] // 2 != node:
                        expected[name][rows] += (value[rows] - expected[name][rows]) * 0.5
            own = {name: tensor.to_local().detach() for name, tensor in model.named_parameters()}
            raw = {name: tensor.clone() for name, tensor in own.items()}
            for name, where in spoiled.items():
                if rank == where:
                    own[name][0, 0] = torch.nan
            ema.update(model)
            ema.flush()
            for name, tensor in own.items():
                tensor.copy_(raw[name])
            dist.barrier()
            with reader.view(options["name"]) as view:
                assert view.step == step
                assert_equal(view.state_dict(), expected)
            dist.barrier()


def left_out_on_some_nodes():
    """A node that lags leaves out other steps than the rest, and none averages those."""
    model = Grown(weight=distribute_tensor(torch.zeros(4, 2), flat, [Shard(0)]))
    for policy in ("skip", "coalesce"):
        name = f"shards/left_out/{policy}"
        with emad.torch.ModelEMA(model, name=name, schedule="constant:decay=0", policy=policy, client=client) as ema:
            step = 0
            while step < 20:
                for _ in range(10):
                    with torch.no_grad():
                        model.weight.fill_(ema.updates + 1)
                    ema.update(model)
                ema.flush()
                with reader.view(name) as view:
                    assert torch.equal(view.tensor("weight"), torch.full((4, 2), float(view.step)))
                    steps = torch.tensor(view.step)
                dist.broadcast(steps, 0)
                step = int(steps)


def unnamed():
    """The first rank makes a name up, and all have the same average."""
    whole_model = nn.parallel.DistributedDataParallel(net(), find_unused_parameters=True)
    for model in (fsdp(), whole_model):
        with emad.torch.ModelEMA(model, client=client) as ema:
            ema.update(model)
            told = [None] * world
            dist.all_gather_object(told, (ema.name, ema.updates))
            assert len(set(told)) == 1, told
            with ema.average_parameters(model), client.view(ema.name) as view:
                assert view.step == 1
            dist.barrier()


def flushed():
    """After a flush all ranks see the same version, without a collective: no update is complete without every rank's part."""
    model = experts()
    with emad.torch.ModelEMA(model, name="shards/flushed", client=client) as ema:
        for step in range(1, 21):
            model.grow()
            ema.update(model)
            ema.flush()
            with client.view("shards/flushed") as view:
                assert view.step == step


def evaluated_in_another_layout():
    """Ranks that evaluate read one version, while others train on."""
    name, weight, ended = "shards/evaluated", torch.zeros(8, 6), threading.Event()

    def train(trainer):
        while not ended.is_set():
            weight.add_(1)
            trainer.push(int(weight[0, 0]), {"weight": weight})

    if rank == 0:
        trainer = client.trainer(name, {"weight": weight}, profiles={"ema": "constant:decay=0"})
        thread = threading.Thread(target=train, args=(trainer,))
        thread.start()
    dist.barrier()
    try:
        model = fully_shard(nn.Linear(6, 8, bias=False), mesh=flat)
        steps = []
        while len(set(steps)) < 10:
            with client.view(name, module=model, group=dist.group.WORLD) as view:
                view.load_into(model)
                steps.append(view.step)
            assert torch.equal(model.weight.full_tensor(), torch.full((8, 6), float(steps[-1]))), steps
        for step, error in ((10**9, emad.TimeoutError), (0, emad.NoVersionError)):
            try:
                client.view(name, step=step, group=dist.group.WORLD, timeout=0.1)
            except emad.Error as caught:
                assert isinstance(caught, error) or "rank 0 could not open" in str(caught), caught
            else:
                raise AssertionError("there is no such step")
    finally:
        ended.set()
        if rank == 0:
            thread.join()
            trainer.close()


def copies_of_tensor_parallel():
    """Each tensor's mesh has only some of the ranks. Others hold copies, and nothing in the tensor shows that."""
    return tensor_parallel(init_device_mesh(PLACE, (2, world // 2), mesh_dim_names=("copies", "tp"))["tp"])


for name in sys.argv[1:]:
    model = globals()[name]()
    if model is not None:
        check(name, model)
    dist.barrier()
    if rank == 0:
        print(name, flush=True)
dist.destroy_process_group()

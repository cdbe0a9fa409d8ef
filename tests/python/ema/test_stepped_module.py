"""A held averaged module is updated in place, has the daemon's bits, and keeps the script's writes."""

import contextlib
import copy
import math
import warnings

import emad.torch
import peers
import pytest
import torch
from ema_classes import KINDS, Training, plain
from nodes import running_nodes
from ranks import need_gloo, run_ranks
from torch import nn

pytestmark = pytest.mark.filterwarnings("error::emad.EmadWarning")

FORMS = "lerp", "mul-add", "sub", "fused", "divide", "mul-fused", "sub-fused"
OPTIONS = [
    *({"schedule": f"constant:decay={decay},form={form}"} for form in FORMS for decay in (0.3, 0.9)),
    {"schedule": "yolo:tau=5;average@0.5=0.weight;copy=0.bias;freeze=1.weight;drop=1.bias"},
    {"schedule": "constant:decay=0.9,cadence=3,begin=4"},
    {"schedule": "ema-pytorch:after=3,every=2"},
    {"schedule": "swa:interval=3"},
    {"schedule": "constant:decay=0.9;copy=@marked", "marked": ["0.weight"]},
    {"every": 3},
    {"updates": 1000},
    {"profiles": {"slow": "swa"}},
    {"non_blocking": False},
]


@pytest.fixture
def fills(monkeypatch):
    """Grows by one whenever an averaged module is filled from the daemon."""
    found, begin = [], emad._models.mirror.Mirror.begin_fill
    monkeypatch.setattr(emad._models.mirror.Mirror, "begin_fill", lambda mirror: found.append(begin(mirror)))
    return found


def served(client, ema):
    ema._engine.reader.flush()  # Unlike ema.flush(), this leaves the module alone.
    with client.view(ema.name, part=True) as view:
        return {key: value.clone() for key, value in view.state_dict().items()}


def assert_as_served(client, ema, module):
    state = {key: one.detach() for key, one in (*module.named_parameters(), *module.named_buffers())}
    expected = served(client, ema)
    torch.testing.assert_close({key: state[key] for key in expected}, expected, rtol=0, atol=0)


@pytest.mark.parametrize("options", OPTIONS, ids=str)
def test_it_has_the_daemons_bits_without_reading_them(client, fills, options):
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", emad.UsageWarning)  # The schedule replaces the decay.
        training = Training("ModelEMA", client=client, **options).train(3)
    with training.ema as ema:
        module = ema.ema
        for _ in range(9):
            training.train(1)
            assert_as_served(client, ema, module)
        assert len(fills) == 1


@pytest.mark.long
@pytest.mark.parametrize("dtype", [torch.float32, torch.float64])
def test_so_it_has_with_every_schedule_and_with_weights(client, run, fills, dtype):
    schedules = [line[4:].strip() for line in run("explain", "--reference").stdout.splitlines() if line[:4] == "### "]
    read = []
    for schedule in schedules:
        model = nn.Sequential(nn.Linear(5, 7), nn.BatchNorm1d(7)).to(dtype)
        with warnings.catch_warnings(), emad.torch.ModelEMA(model, schedule=schedule, client=client) as ema:
            warnings.simplefilter("ignore", emad.EmadWarning)
            module = ema.ema
            for step, weight in enumerate((1, 1, 1, 1, 120, 1, 0.5, 1, 2.25, 1, 1)):
                model(torch.randn(3, 5, dtype=dtype))
                model[0].weight.data.add_(torch.randn(7, 5))
                ema.update(model, weight=weight)
                assert_as_served(client, ema, module)
                if not step:
                    fills.clear()
            read += [schedule] * bool(fills)
            ema.close()
    assert read == ["bema"]


@pytest.mark.parametrize("kind", KINDS)
def test_every_class_is_updated_in_place_and_gets_the_same_ema(client, fills, kind):
    training, unread = Training(kind, client=client).train(3), Training(kind, client=client).train(140)
    with training.ema, unread.ema:
        kept = training.kind.shown(training.ema)
        training.train(137)
        assert len(fills) == 1 and training.ema._engine.generation == unread.ema._engine.generation
        assert plain(kept) == unread.shown()


def test_large_tensors_are_updated_in_pieces(client, monkeypatch):
    monkeypatch.setattr("emad._ema.stepper._BATCH_VALUES", 7)
    training = Training("ModelEMA", client=client)
    with training.ema as ema:
        module = ema.ema
        assert training.train(5).ema._engine.shadow.mirror.is_stepped
        assert plain(module.state_dict()) == plain(dict(served(client, ema)))


def test_a_float32_module_of_a_bfloat16_model_is_updated_in_place(client, fills):
    model = nn.Linear(9, 9).bfloat16()
    with emad.torch.ModelEmaV3(model, 0.9, dtype=torch.float32, client=client) as ema:
        ema.update(model)
        module = ema.module
        for _ in range(5):
            model.weight.data.add_(0.1)
            ema.update(model)
            assert_as_served(client, ema, module)
        assert len(fills) == 1


@pytest.mark.parametrize("options", [{"policy": "coalesce"}, {"precision": "f64"}, {}], ids=str)
def test_where_only_the_daemon_has_the_values_they_are_read_and_the_cost_is_told_once(client, fills, options):
    model = nn.Linear(9, 9).to(torch.float32 if options else torch.bfloat16)
    with emad.torch.ModelEMA(model, 0.9, tau=0, client=client, **options) as ema:
        weight = ema.ema.weight
        with warnings.catch_warnings(record=True, action="always") as told:
            for _ in range(9):
                model.weight.data.add_(0.1)
                ema.update(model)
                assert torch.equal(weight, served(client, ema)["weight"].to(weight.dtype))
        assert len(told) == 1 and "keeps no layer" in str(told[0].message)
        del weight
        fills.clear()
        for _ in range(3):
            ema.update(model)
        assert not fills


def test_an_update_takes_no_checksum(client, monkeypatch):
    training = Training("ModelEMA", client=client)
    with training.ema as ema:
        module = ema.ema
        training.train(2)
        monkeypatch.setattr("emad._models.mirror.bit_sums", None)
        training.train(70)
        monkeypatch.undo()
        assert_as_served(client, ema, module)


HIDDEN = {
    "one value": lambda module: module[0].weight.data[0, :1].add_(1e-3),
    "NumPy": lambda module: module[0].bias.numpy().fill(3),
    "a buffer": lambda module: module[1].running_var.data.mul_(2),
    "a forward pass in train mode": lambda module: module.train()(torch.ones(2, 3)),
    "assigned data": lambda module: setattr(module[0].bias, "data", module[0].bias.data + 1),
}


class Pair:
    """A held ModelEMA, beside a module that the test averages itself."""

    def __init__(self, client, **options):
        self.training = Training("ModelEMA", client=client, **options)
        self.ema, self.model = self.training.ema, self.training.model
        self.module, self.expected = self.ema.ema, copy.deepcopy(self.ema.ema)

    def train(self, count):
        for _ in range(count):
            self.training.train(1)
            decay, weights = self.ema.decay(self.ema.updates), self.model.state_dict()
            for key, value in self.expected.state_dict().items():
                if value.is_floating_point():
                    value.mul_(decay).add_((1 - decay) * weights[key])
        return self


def slow_pair(client):
    pair = Pair(client, updates=100)
    pair.ema.close()
    pair.training.ema = pair.ema = emad.torch.ModelEMA(pair.model, 0.999, tau=0, client=client)
    pair.module = pair.ema.ema
    return pair


@pytest.mark.parametrize("way", HIDDEN)
@pytest.mark.parametrize("before", [3, 33, 64])
def test_a_hidden_write_reaches_other_processes_within_100_updates(client, way, before):
    pair = slow_pair(client).train(before)
    with pair.ema:
        HIDDEN[way](pair.module), HIDDEN[way](pair.expected)
        pair.train(100)
        torch.testing.assert_close(served(client, pair.ema), dict(pair.expected.state_dict()), rtol=0, atol=0)


def after_release(pair, _):
    del pair.module
    assert not pair.train(1).ema._engine.shadow.mirror.has_memory
    return pair.ema.ema.state_dict()


def after_close(pair, _):
    pair.ema.close()
    return pair.ema.state_dict()["ema"]


def swapped(pair, _):
    with pair.ema.average_parameters(pair.model):
        return copy.deepcopy(pair.model.state_dict())


def saved(pair, path):
    pair.ema.save(path / "ema.pt")
    return torch.load(path / "ema.pt")


READS = {
    "state_dict": lambda pair, _: pair.ema.state_dict()["ema"],
    "access": lambda pair, _: pair.ema.ema.state_dict(),
    **{one.__name__: one for one in (after_release, after_close, swapped, saved)},
}


@pytest.mark.parametrize("way", HIDDEN)
@pytest.mark.parametrize("read", READS)
def test_a_hidden_write_is_in_whatever_the_script_reads(client, tmp_path, way, read):
    pair = Pair(client).train(5)
    with pair.ema:
        HIDDEN[way](pair.module), HIDDEN[way](pair.expected)
        found = READS[read](pair.train(3), tmp_path)
        torch.testing.assert_close(dict(found), dict(pair.expected.state_dict()), rtol=0, atol=0)


def test_a_counted_write_reaches_other_processes_with_the_next_update(client):
    pair = Pair(client).train(5)
    with pair.ema:
        pair.module[0].weight.mul_(2), pair.expected[0].weight.mul_(2)
        pair.train(1)
        torch.testing.assert_close(served(client, pair.ema), dict(pair.expected.state_dict()), rtol=0, atol=0)


def test_a_write_that_changes_nothing_is_compared_once(client, monkeypatch):
    pair = Pair(client).train(5)
    with pair.ema:
        pair.module[0].weight.mul_(1)
        pair.train(1)
        monkeypatch.setattr("emad._ema.comparison.Comparison.written", None)
        pair.train(3)
        monkeypatch.undo()


def test_a_cast_there_and_back_is_no_write(client):
    pair = Pair(client, layers=lambda: nn.Sequential(nn.Linear(3, 3))).train(5)
    with pair.ema:
        pair.module.half().float()
        pair.train(3)
        torch.testing.assert_close(pair.module.state_dict(), pair.expected.state_dict(), rtol=0, atol=0)


def test_recomputed_statistics_of_a_kept_module_survive_an_access(client):
    training = Training("AveragedModel", client=client)
    with training.ema as ema:
        module = ema.module
        training.train(5)
        torch.optim.swa_utils.update_bn([torch.randn(8, 3)], module)
        expected = module[1].running_mean.clone()
        assert torch.equal(ema.module[1].running_mean, expected)
        assert torch.equal(ema.state_dict()["module.1.running_mean"], expected)


@pytest.mark.parametrize("spoil", ["nan", "loss"])
@pytest.mark.parametrize("then", ["updates", "flush", "access", "state_dict", "the module's state_dict"])
def test_a_refused_update_is_taken_back(client, recwarn, spoil, then):
    model = nn.Linear(3, 3)
    with emad.torch.ModelEMA(model, 0.9, tau=0, guards="loss_max=10", client=client) as ema:
        module = ema.ema
        for _ in range(5):
            model.weight.data.add_(1)
            ema.update(model, loss=1)
        good = model.weight.detach().clone()
        model.weight.data.fill_(math.nan if spoil == "nan" else 1000)
        ema.update(model, loss=1 if spoil == "nan" else 99)
        model.weight.data.copy_(good)
        if then == "updates":
            served(client, ema)
            ema.update(model, loss=1)
        found = {
            "flush": lambda: ema.flush() or module.weight,
            "access": lambda: ema.ema.weight,
            "state_dict": lambda: ema.state_dict()["ema"]["weight"],
            "the module's state_dict": lambda: module.state_dict()["weight"],
        }.get(then, lambda: module.weight)()
        assert torch.equal(found, served(client, ema)["weight"]) and found.max() < 10
        assert torch.equal(module.weight, found)


def test_a_schedule_that_changes_keeps_a_hidden_write(client):
    model = nn.Linear(3, 3)
    ours, theirs = emad.torch.ModelEmaV3(model, 0.9, client=client), peers.timm_class()(model, 0.9)
    with ours:
        kept = ours.module, theirs.module
        for step in (1, 2, 3, 4, 5, None, None):
            model.weight.data.add_(1)
            for ema, module in zip((ours, theirs), kept):
                module.bias.data.add_(1)
                ema.update(model, step)
        torch.testing.assert_close(ours.state_dict(), theirs.state_dict(), rtol=0, atol=0)


ON_RANKS = """
import copy, math, sys, warnings
import emad.torch, torch, torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

warnings.simplefilter("error", emad.EmadWarning)
dist.init_process_group("gloo")
rank, is_sharded, fills = dist.get_rank(), sys.argv[2] == "fsdp", []
begin = emad._models.mirror.Mirror.begin_fill
emad._models.mirror.Mirror.begin_fill = lambda mirror: fills.append(begin(mirror))
torch.manual_seed(0)
inner = nn.Sequential(nn.Linear(4, 5), nn.BatchNorm1d(5), nn.Linear(5, 1))
model = fully_shard(inner) if is_sharded else nn.parallel.DistributedDataParallel(inner)
torch.manual_seed(rank)
optimizer = torch.optim.SGD(model.parameters(), 0.01)
local = lambda one: (one.to_local() if hasattr(one, "to_local") else one).detach()
values = lambda module: [local(one) for one in module.parameters()]
expected = [one.clone() for one in values(inner)]

def train(count):
    for _ in range(count):
        optimizer.zero_grad()
        model(torch.randn(3, 4)).square().mean().backward()
        optimizer.step()
        ema.update(model)
        for old, new in zip(expected, values(inner)):
            old.mul_(0.99).add_((1 - 0.99) * new)

def check(found):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)

schedule = "constant:decay=0.99,form=mul-add"
with emad.torch.ModelEMA(model, schedule=schedule, optimizer=optimizer, name=sys.argv[1]) as ema:
    mirror = ema._engine.shadow.mirror
    train(3)
    check(values(ema.ema))
    train(4)
    assert not mirror.has_memory

    kept = ema.ema
    kept = values(kept) if rank else None  # Only one rank holds its module.
    train(1)
    fills.clear()
    for _ in range(70):
        train(1)
        assert mirror.has_memory == bool(rank)
        if rank:
            check(kept)
    assert not fills
    kept = values(ema.ema)
    check(kept)

    train(4)
    kept[0].data.add_(1), expected[0].add_(1)
    train(70)
    check(kept)
    ema.flush()
    dist.barrier()
    with ema.average_parameters(model):
        check(values(inner))

    warnings.simplefilter("ignore", emad.DaemonWarning)
    good = values(inner)[0].clone()
    values(inner)[0].fill_(math.nan if is_sharded and not rank or not is_sharded else 0)
    ema.update(model)
    values(inner)[0].copy_(good)
    if not rank or is_sharded:
        ema._engine.reader.flush()
    dist.barrier()
    ema.update(model)
    assert kept[0].isfinite().all()
    dist.barrier()
    with ema.average_parameters(model):
        assert all(map(torch.equal, values(inner), kept))
    dist.barrier()
"""


@pytest.mark.long
@pytest.mark.quick("ddp")
@need_gloo
@pytest.mark.parametrize("layout", ["ddp", "fsdp"])
def test_each_rank_frees_or_updates_its_own_module(daemon, name, layout):
    run_ranks(daemon, ["-c", ON_RANKS, name, layout])


KEPT_SHARDS = """
import emad.torch, torch, torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
rank = dist.get_rank()
torch.manual_seed(0)
model = fully_shard(nn.Sequential(nn.Linear(4, 6), nn.Linear(6, 2)))
first = lambda state: (state.get("shadow_params") or [state["ema_model.0.weight"]])[0].to_local()
listed = lambda ema: ema.shadow_params
for ema, update, hold in (
    (emad.torch.EMA(model, update_after_step=0, update_every=1), lambda: ema.update(), lambda ema: ema.ema_model),
    (emad.torch.EMAModel(model.parameters()), lambda: ema.step(model.parameters()), listed),
    (emad.torch.ExponentialMovingAverage(model.parameters(), 0.8), lambda: ema.update(), listed),
):
    def train():
        for _ in range(12):
            model[0].weight.data.add_(1)
            update()

    train()
    held = hold(ema)
    held = held if rank else None
    train()
    kept = ema.state_dict()
    before = first(kept).clone()
    train()
    now = first(ema.state_dict())
    assert not torch.equal(now, before) and torch.equal(first(kept), now if rank else before), type(ema)
    ema.close()
dist.destroy_process_group()
"""


@pytest.mark.long
@need_gloo
@pytest.mark.parametrize("has_two_nodes", [False, True])
def test_a_kept_state_dict_follows_on_the_ranks_that_hold_their_shards(daemon, tmp_path, has_two_nodes):
    with running_nodes(tmp_path) if has_two_nodes else contextlib.nullcontext(()) as nodes:
        run_ranks(None if nodes else daemon, ["-c", KEPT_SHARDS], nodes=nodes)

"""emad.torch.ModelEMA beside the class it stands in for."""

import copy
import gc
import os
import pickle
import statistics
import time
import warnings
import weakref

import pytest
import torch
from conftest import DaemonProcess
from models import InProcess, WithBuffers, assert_same, train_step

import emad.torch
from emad.torch import ModelEMA, ModelEmaV3


def change(model, amount=1.0):
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(amount)


def raw_state(model):
    return {key: value.clone() for key, value in model.state_dict().items()}


def test_ema_is_a_frozen_copy_in_eval_mode_that_stays_the_same_module(client, name, model):
    with ModelEMA(model, name=name, client=client) as ema:
        averaged = ema.ema
        assert type(averaged) is WithBuffers and averaged is not model
        assert not averaged.training and model.training
        assert not any(parameter.requires_grad for parameter in averaged.parameters())
        assert_same(averaged.state_dict(), model.state_dict())
        change(model)
        ema.update(model)
        assert ema.ema is averaged
        assert ema.updates == 1
        assert not torch.equal(averaged.head.weight, model.head.weight)


def test_the_average_starts_as_a_copy_that_does_not_follow_the_model(client, name, model):
    start = raw_state(model)
    with ModelEMA(model, name=name, client=client) as ema:
        change(model)
        assert_same(ema.ema.state_dict(), start)


def test_without_a_name_every_average_is_new(daemon, model):
    with ModelEMA(model, url=daemon.url) as first, ModelEMA(model, url=daemon.url) as second:
        assert first.name != second.name
        assert first.name.startswith("WithBuffers-") and str(os.getpid()) in first.name
        first.update(model)
        second.update(model)


def test_runs_without_a_name_do_not_fill_the_memory(tmp_path, model):
    daemon = DaemonProcess(tmp_path, "[limits]\nmodels-max=2\n")
    daemon.start()
    try:
        with emad.Client(daemon.url) as reader, ModelEMA(model, name="kept", url=daemon.url):
            for _ in range(3):
                with ModelEMA(model, url=daemon.url) as ema:
                    ema.update(model)
                    ema.flush()
                    in_memory = {row["model"] for row in reader.list()["models"] if row["state"] == "memory"}
                    assert in_memory == {"kept", ema.name}
                while reader.show(ema.name)["ranks_attached"]:
                    time.sleep(0.01)
    finally:
        assert daemon.stop() == 0


def test_a_load_walks_the_model_at_most_four_times(client, model, monkeypatch):
    walks, walk = [], emad._models.modules.Places.__init__
    with ModelEMA(model, client=client) as ema:
        ema.update(model)
        state = ema.state_dict()
        monkeypatch.setattr(emad._models.modules.Places, "__init__", lambda *given: walks.append(walk(*given)))
        ema.load_state_dict(state)
        assert len(walks) <= 4


def test_average_parameters_swaps_and_restores(client, name, model):
    with ModelEMA(model, 0.5, tau=1e-9, name=name, client=client) as ema:
        change(model)
        ema.update(model)
        raw, objects = raw_state(model), list(model.parameters())
        averaged = ema.state_dict()["ema"]
        with ema.average_parameters(model) as lent:
            assert lent is model
            for key, value in averaged.items():
                assert torch.equal(model.state_dict()[key], value)
            assert not torch.equal(model.head.bias, raw["head.bias"])
        assert_same(model.state_dict(), raw)
        assert all(one is other for one, other in zip(model.parameters(), objects))


@pytest.mark.parametrize("raised", [ValueError, KeyboardInterrupt, SystemExit, GeneratorExit])
def test_raw_weights_come_back_whatever_happens(client, name, model, raised):
    with ModelEMA(model, name=name, client=client) as ema:
        change(model)
        ema.update(model)
        raw = raw_state(model)
        with pytest.raises(raised):
            with ema.average_parameters(model):
                with torch.no_grad():
                    model.head.weight.fill_(5)  # the raw weights come back all the same
                raise raised
        assert_same(model.state_dict(), raw)


def test_raw_weights_stay_when_the_average_cannot_be_had(client, name, model):
    with ModelEMA(model, name=name, client=client) as ema:
        raw = raw_state(model)
        client.remove(name)
        with pytest.raises(emad.Error):
            with ema.average_parameters(model, profile="none"):
                raise AssertionError("not reached")
        assert_same(model.state_dict(), raw)


def test_updates_may_weigh_more_than_others(client, name, model):
    """A mean weighted by tokens. Then an update of weight 2, compared with two updates."""
    with ModelEMA(model, name=name, client=client, schedule="power:gamma=0", profiles={"ema2": "constant:decay=0.5"}) as ema:
        total, mean = 0, 0.0
        for tokens in (2, 2048, 1, 700):
            change(model)
            ema.update(model, weight=tokens)
            total += tokens
            mean = mean + (model.head.weight.double() - mean) * tokens / total
        torch.testing.assert_close(ema.ema.head.weight.double(), mean.detach(), rtol=1e-6, atol=1e-6)
        assert ema.updates == total
        with client.view(name, "ema2") as view:
            before = torch.from_numpy(view["head.weight"].copy())
        change(model)
        ema.update(model, weight=2)
        ema.flush()
        with client.view(name, "ema2") as view:
            expected = (before + 3 * model.head.weight.detach()) / 4
            torch.testing.assert_close(torch.from_numpy(view["head.weight"].copy()), expected)
        for weight in (-1, -0.5, float("nan"), float("inf")):
            with pytest.raises(ValueError):
                ema.update(model, weight=weight)


@pytest.mark.parametrize("every", [1, 3])
def test_updates_weigh_the_square_of_the_learning_rate(client, name, model, every):
    """The learning rate is 0 at first. With every=3 a snapshot also has the weight of the two updates before it."""
    model = model.double()
    with ModelEMA(model, name=name, client=client, schedule="power:gamma=0", every=every) as ema:
        total = owed = 0.0
        mean = torch.zeros(())
        for update, weight in enumerate([0.0, 1e-10, 4e-10, 1.1e-9, 1, 2.5, 3]):
            change(model)
            ema.update(model, weight=weight)
            owed += weight
            if weight and (every == 1 or update in (3, 6)):
                total += owed
                mean = mean + (model.head.weight.detach() - mean) * owed / total
                owed = 0.0
        torch.testing.assert_close(ema.ema.head.weight.detach(), mean, rtol=0, atol=1e-14)


@pytest.mark.parametrize("schedule", ["swa", "power:gamma=0"])
def test_updates_may_weigh_millions_of_tokens(client, name, model, schedule):
    """With every=2 each second update is copied, and also has the weight of the one before."""
    model = model.double()
    with ModelEMA(model, name=name, client=client, schedule=schedule, every=2) as ema:
        total, mean = 0.0, torch.zeros(())
        for weights in [(2**21, 2**22), (0.5, 3_000_000), (7, 2**23), (1e30, 1e30)]:
            change(model)
            ema.update(model, weight=weights[0])
            change(model)
            ema.update(model, weight=weights[1])
            total += sum(weights)
            mean = mean + (model.head.weight.detach() - mean) * sum(weights) / total
            torch.testing.assert_close(ema.ema.head.weight.detach(), mean, rtol=0, atol=1e-14)


@pytest.mark.long
def test_the_model_takes_the_average_over(client, name, model):
    optimizer, generator = torch.optim.SGD(model.parameters(), 0.1), torch.Generator().manual_seed(0)
    with ModelEMA(model, name=name, client=client, optimizer=optimizer) as ema:
        for _ in range(3):
            train_step(model, optimizer, generator)
            ema.update(model)
        averaged, raw = raw_state(ema.ema), raw_state(model)
        ema.copy_to(model)
        for key, value in model.state_dict().items():
            assert torch.equal(value, (averaged if value.is_floating_point() else raw)[key]), key
        assert not torch.equal(raw["head.weight"], model.head.weight)
        train_step(model, optimizer, generator)
        ema.update(model)
        assert ema.updates == 4


def test_training_goes_on_after_a_swap(client, name, model):
    generator = torch.Generator().manual_seed(0)
    twin = copy.deepcopy(model)
    optimizers = [torch.optim.Adam(one.parameters()) for one in (model, twin)]
    with ModelEMA(model, name=name, client=client, optimizer=optimizers[0]) as ema:
        for step in range(6):
            train_step(model, optimizers[0], generator.manual_seed(step))
            train_step(twin, optimizers[1], generator.manual_seed(step))
            ema.update(model)
            with ema.average_parameters(model):
                pass
    assert_same(model.state_dict(), twin.state_dict())


class Wrapped(torch.optim.Optimizer):
    """An optimizer around another one, whose own constructor never ran, as with accelerate's."""

    def __init__(self, optimizer):
        self.optimizer = optimizer
        self.param_groups = optimizer.param_groups

    def step(self, closure=None):
        self.optimizer.step(closure)


@pytest.mark.long
@pytest.mark.parametrize("scheduled", ["before", "after", "never", "wrapped", "wrapped before", "wrapped after"])
def test_the_optimizer_waits_for_the_copy(client, name, scheduled):
    """The weights are changed right after update(): what is averaged must be those before."""
    weights = torch.nn.ParameterList([torch.nn.Parameter(torch.zeros(1 << 18)) for _ in range(16)])

    class Setting(torch.optim.Optimizer):
        def step(self, closure=None):
            for parameter in weights:
                parameter.data.fill_(self.value)

    optimizer = Setting(weights.parameters(), {})
    optimizer.value = 1.0
    schedule = lambda: torch.optim.lr_scheduler.LambdaLR(given, lambda _: 1.0)  # noqa: E731
    optimizer.param_groups[0]["lr"] = 1.0
    given = Wrapped(optimizer) if "wrapped" in scheduled else optimizer
    scheduler = schedule() if "before" in scheduled else None
    with ModelEMA(weights, optimizer=given, name=name, client=client, schedule="constant:decay=0") as ema:
        scheduler = schedule() if "after" in scheduled else scheduler
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            for value in range(1, 12):
                optimizer.value = float(value)
                given.step()
                if scheduler is not None:
                    scheduler.step()
                ema.update(weights)
                optimizer.value = -1.0
                given.step()
                for averaged in ema.ema.parameters():
                    assert (averaged == value).all()
    optimizer.step()  # after close nothing waits


class Engine:
    """Changes the weights without an optimizer, where PyTorch counts no writes, as DeepSpeed does in backward()."""

    def __init__(self, weights):
        self.weights, self.own = weights, torch.nn.Parameter(torch.zeros(1))
        self.optimizer = torch.optim.SGD([self.own], 1.0)
        self.param_groups = self.optimizer.param_groups

    def step(self):
        self.own.grad = -torch.ones(1)
        self.optimizer.step()
        for parameter in self.weights:
            parameter.data.fill_(self.own.item())


class EmptyStep(Wrapped):
    """An optimizer whose step() does nothing, as accelerate's for DeepSpeed and Megatron-LM."""

    def step(self, closure=None):
        pass


@pytest.mark.long
@pytest.mark.parametrize("where", ["inside", "elsewhere"])
def test_the_optimizer_of_the_weights_may_be_inside_one_that_does_nothing(client, name, where):
    """If emad finds no optimizer that changes the weights, update() copies at once."""
    weights = torch.nn.ParameterList([torch.nn.Parameter(torch.zeros(1 << 18)) for _ in range(16)])
    engine = Engine(weights)
    optimizer = EmptyStep(engine)
    if where == "elsewhere":
        optimizer.optimizer = None
    with ModelEMA(weights, optimizer=optimizer, name=name, client=client, schedule="constant:decay=0") as ema:
        for value in range(1, 8):
            engine.step()
            optimizer.step()
            ema.update(weights)
            engine.step()
            optimizer.step()
            assert {average.unique().item() for average in ema.ema.parameters()} == {2 * value - 1}


def test_buffers_are_those_of_the_update_although_forward_changes_them(client, name, model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with ModelEMA(model, optimizer=optimizer, name=name, client=client, schedule="constant:decay=0") as ema:
        for step in range(5):
            ema.update(model)
            buffers = {key: value.clone() for key, value in model.named_buffers() if key.startswith("norm")}
            model(torch.randn(4, 1, 6, 6) + step)
            for key, value in ema.ema.named_buffers():
                if key in buffers:
                    assert torch.equal(value, buffers[key]), key
            train_step(model, optimizer, torch.Generator())


@pytest.mark.long
def test_a_non_blocking_update_leaves_the_copy_to_another_thread(client, name):
    model = torch.nn.Sequential(*[torch.nn.Linear(1024, 1024) for _ in range(16)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)

    def blocked(non_blocking):
        """The median CPU time of the calling thread in an update. In single ones, other threads may copy it all."""
        times, options = [], {"optimizer": optimizer, "non_blocking": non_blocking}
        with ModelEMA(model, name=name, client=client, resume="never", **options) as ema:
            for _ in range(12):
                began = time.thread_time()
                ema.update(model)
                times.append(time.thread_time() - began)
                ema.flush()
                ema.fence()  # as the next step would; the first updates are copied at once
        return statistics.median(times)

    assert blocked(True) < blocked(False) / 4  # typically 1/100, for 64 MiB


@pytest.mark.long
@pytest.mark.parametrize("wrap", ["DataParallel", "compile", "nested"])
def test_a_wrapped_model_has_the_average_of_the_model_inside(client, name, model, wrap):
    wrapped = {
        "DataParallel": torch.nn.DataParallel,
        "compile": lambda inner: torch.compile(inner, backend="eager"),
        "nested": lambda inner: torch.nn.DataParallel(torch.compile(inner, backend="eager")),
    }[wrap]
    outer = wrapped(model)
    with ModelEMA(outer, name=name, client=client) as ema:
        assert type(ema.ema) is WithBuffers
        change(model)
        ema.update(outer)
        ema.update(model)
        ema.update(outer)
        assert ema.updates == 3
        with client.view(name) as view:
            assert set(view) == set(model.state_dict())
        with ema.average_parameters(outer):
            assert_same(model.state_dict(), ema.ema.state_dict())


def test_wrappers_of_activation_checkpoints_do_not_show_in_names(client, name):
    class CheckpointWrapper(torch.nn.Module):
        def __init__(self, inner):
            super().__init__()
            self._checkpoint_wrapped_module = inner

    plain = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    wrapped = torch.nn.Sequential(CheckpointWrapper(copy.deepcopy(plain[0])), copy.deepcopy(plain[1]))
    with ModelEMA(wrapped, name=name, client=client) as ema:
        ema.update(wrapped)
        with client.view(name) as view:
            plain.load_state_dict(view.state_dict())
        ema.update(plain)  # another model with the same names
        assert ema.updates == 2


def test_parameters_without_elements_are_told(client, name, model):
    model._dummy_variable = torch.nn.Parameter()  # as diffusion_policy's modules have, to find their device
    model.dummy_variable = torch.nn.Parameter()  # as modules have it that ask it for their device
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        ModelEMA(model, name=name, client=client).close()
    model.head.bias.data = torch.empty(0)  # as libraries leave a parameter whose values they keep elsewhere
    for kind in (ModelEMA, ModelEmaV3):
        with pytest.warns(RuntimeWarning, match="'head.bias' of .* has no elements") as caught:
            kind(model, name=f"{name}/{kind.__name__}", client=client).close()
        assert caught[0].filename == __file__  # the warning names the line of the caller, not one of the package


@pytest.mark.parametrize("library", ["fairscale.nn", "torch.distributed.fsdp"])  # as that of PyTorch before 2.1
def test_a_model_that_is_sharded_in_an_unknown_way_is_refused(client, name, library):
    FullyShardedDataParallel = type("FullyShardedDataParallel", (torch.nn.Module,), {"world_size": 2, "__module__": library})
    with pytest.raises(TypeError, match="sharded"):
        ModelEMA(FullyShardedDataParallel(), name=name, client=client)


@pytest.mark.parametrize("asynchronous", [False, True], ids=["synchronous", "asynchronous"])
def test_replaced_parameters_and_modules_are_found(client, name, model, asynchronous):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1) if asynchronous else None
    with ModelEMA(model, name=name, client=client, schedule="constant:decay=0", optimizer=optimizer) as ema:
        ema.update(model)
        model.head.weight = torch.nn.Parameter(torch.full((4, 8), 2.0))
        ema.update(model)
        assert (ema.ema.head.weight == 2).all()
        model.head = torch.nn.Linear(8, 4)
        torch.nn.init.constant_(model.head.weight, 3)
        ema.update(model)
        assert (ema.ema.head.weight == 3).all()
        model.norm.running_mean = torch.full((8,), 4.0)
        ema.update(model)
        assert (ema.ema.norm.running_mean == 4).all()
        model.head.weight.data = torch.full((4, 8), 5.0)
        ema.update(model)
        assert (ema.ema.head.weight == 5).all()
        ema.fence()
        model.head = torch.nn.Linear(8, 5)
        with pytest.raises(emad.ManifestError, match="head.*from .4, 8. to .5, 8"):
            ema.update(model)
        model.head = torch.nn.Linear(8, 4, bias=False)
        with pytest.raises(emad.ManifestError, match="head.bias"):
            ema.update(model)


def test_a_channels_last_model_is_averaged_and_keeps_its_strides(client, name, model):
    model.to(memory_format=torch.channels_last)
    reference = InProcess(model, 0.5, tau=2)
    with ModelEMA(model, 0.5, tau=2, name=name, client=client) as ema:
        for _ in range(4):
            change(model, 0.25)
            ema.update(model)
            reference.update(model)
        assert_same(ema.ema.state_dict(), reference.ema.state_dict())
        with ema.average_parameters(model):
            assert model.conv.weight.stride() == reference.ema.conv.weight.stride()


@pytest.mark.parametrize("asynchronous", [False, True], ids=["synchronous", "asynchronous"])
def test_weights_that_were_transposed_where_they_lie_are_averaged_as_they_are(client, name, asynchronous):
    model = torch.nn.Linear(3, 3)
    model.register_buffer("table", torch.arange(9.0).reshape(3, 3))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1) if asynchronous else None
    with ModelEMA(model, schedule="constant:decay=0", optimizer=optimizer, name=name, client=client) as ema:
        for _ in range(3):
            ema.update(model)
            ema.fence()
            model.weight.data = model.weight.data.t()
            model.table = model.table.t()
        ema.update(model)
        assert_same(ema.state_dict()["ema"], model.state_dict())


def test_the_average_of_a_half_precision_model_is_kept_in_full_and_shown_in_half(client, name, model):
    model.bfloat16()
    with ModelEMA(model, schedule="constant:decay=0.5", name=name, client=client) as ema:
        change(model)
        ema.update(model)
        assert ema.ema.head.weight.dtype == torch.bfloat16
        assert ema.state_dict()["ema"]["head.weight"].dtype == torch.float32
        with ema.average_parameters(model):
            assert model.head.weight.dtype == torch.bfloat16


def test_tied_weights_stay_tied(client, name):
    class Tied(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.embedding = torch.nn.Embedding(5, 3)
            self.head = torch.nn.Linear(3, 5, bias=False)
            self.head.weight = self.embedding.weight

    model = Tied()
    raw = raw_state(model)
    with ModelEMA(model, name=name, client=client) as ema:
        change(model)
        ema.update(model)
        assert ema.ema.head.weight is ema.ema.embedding.weight
        assert set(ema.state_dict()["ema"]) == set(model.state_dict())
        with ema.average_parameters(model):
            assert model.head.weight is model.embedding.weight
        assert torch.equal(model.head.weight, raw["head.weight"] + 1)


def test_state_dict_resumes_where_it_was_saved(client, name, model, tmp_path):
    reference = InProcess(model, 0.9, tau=10)
    with ModelEMA(model, 0.9, tau=10, name=name, client=client) as ema:
        for _ in range(20):
            change(model, 0.1)
            ema.update(model)
            reference.update(model)
        torch.save(ema.state_dict(), tmp_path / "ema.pt")
    other = WithBuffers()
    with ModelEMA(other, 0.9, tau=10, name=name + "-again", client=client) as ema:
        ema.update(other)
        ema.load_state_dict(torch.load(tmp_path / "ema.pt"))
        assert ema.updates == 20
        assert_same(ema.ema.state_dict(), reference.ema.state_dict())
        for _ in range(20):
            change(model, 0.1)
            ema.update(model)
            reference.update(model)
        assert ema.updates == 40
        assert_same(ema.ema.state_dict(), reference.ema.state_dict())


def test_the_usual_way_to_resume_works(client, name, model):
    reference = InProcess(model, 0.9, tau=10)
    for _ in range(5):
        change(model, 0.1)
        reference.update(model)
    with ModelEMA(WithBuffers(), 0.9, tau=10, name=name, client=client) as ema:
        ema.ema.load_state_dict(reference.ema.float().state_dict())
        ema.updates = reference.updates
        change(model, 0.1)
        ema.update(model)
        reference.update(model)
        assert ema.updates == 6
        assert_same(ema.ema.state_dict(), reference.ema.state_dict())


def test_a_state_that_does_not_fit_is_refused(client, name, model):
    with ModelEMA(model, name=name, client=client) as ema:
        state = ema.state_dict()
        with pytest.raises(emad.ManifestError, match="head.weight"):
            ema.load_state_dict({"ema": {**state["ema"], "head.weight": torch.zeros(1)}, "updates": 3})
        with pytest.raises(emad.ManifestError, match="other"):
            ema.load_state_dict({"ema": {**state["ema"], "other": torch.zeros(1)}, "updates": 3})
        ema.update(model)
        assert ema.updates == 1


def test_a_named_average_is_continued_by_the_next_process(client, daemon, name, model):
    reference = InProcess(model)
    with ModelEMA(model, name=name, url=daemon.url) as ema:
        for _ in range(3):
            change(model)
            ema.update(model)
            reference.update(model)
    with ModelEMA(model, name=name, url=daemon.url, resume="auto") as ema:
        assert ema.updates == 3
        change(model)
        ema.update(model)
        reference.update(model)
        assert ema.updates == 4
        assert_same(ema.ema.state_dict(), reference.ema.state_dict())
    with ModelEMA(model, name=name, url=daemon.url, resume="never") as ema:
        assert ema.updates == 0
        assert_same(ema.ema.state_dict(), model.state_dict())


def test_a_training_that_is_ahead_of_its_average_goes_on_at_its_own_count(client, name, model):
    """The daemon may have lost the newest updates. The next update also counts for these, as after any other gap."""
    options = {"schedule": "constant:decay=0.5", "name": name, "client": client}
    with ModelEMA(model, **options) as ema:
        ema.update(model)
    start = model.head.bias.detach().clone()
    with ModelEMA(model, updates=3, **options) as ema:
        assert ema.updates == 3 and torch.equal(ema.ema.head.bias, start)
        change(model)
        ema.update(model)
        assert ema.updates == 4
        torch.testing.assert_close(ema.ema.head.bias, start + 1 - 0.5**3)


def test_save_writes_a_safetensors_file(client, name, model, tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    with ModelEMA(model, name=name, client=client) as ema:
        change(model)
        ema.update(model)
        assert ema.save(tmp_path / "best.safetensors").step == 1
        assert_same(safetensors.load_file(str(tmp_path / "best.safetensors")), ema.ema.state_dict())


def test_attributes_are_copied_beside_the_weights(client, name, model):
    model.nc = 2
    model.stride = torch.tensor([8.0, 16.0])
    model.hook = lambda: None
    model._private = 1
    with ModelEMA(model, name=name, client=client) as ema:
        ema.update_attr(model)
        ema.update(model)
        averaged = ema.ema
        assert averaged.names == ["a", "b"] and averaged.nc == 2 and averaged.hook is model.hook
        assert not averaged.training
        with client.view(name) as view:
            assert view.attributes == {"names": ["a", "b"], "nc": 2, "stride": [8.0, 16.0]}
        model.names, model.nc = ["c"], 3
        outer = torch.nn.DataParallel(model)
        outer.nc = 4
        ema.update_attr(outer, include=["nc"])
        assert averaged.nc == 4 and averaged.names == ["a", "b"]
        ema.update_attr(model, exclude=["nc"])
        assert averaged.nc == 4 and averaged.names == ["c"]


def test_attributes_that_are_too_long_to_travel_do_not_stop_training(client, name, model):
    with ModelEMA(model, name=name, client=client, attributes={"run": 7}) as ema:
        model.names = [f"class {index}" for index in range(10000)]
        with pytest.warns(RuntimeWarning, match="32768"):
            ema.update_attr(model)
        assert ema.ema.names == model.names
        ema.update(model)
        ema.load_state_dict(ema.state_dict())
        model.names = ["short"]
        ema.update_attr(model)
        ema.update(model)
        ema.flush()
        with client.view(name) as view:
            assert view.attributes == {"run": 7, "names": ["short"]}


def test_a_model_may_hold_its_average(client, name, model):
    model.average = ModelEMA(model, schedule="constant:decay=0.5", name=name, client=client)
    with model.average as ema:
        change(model)
        ema.update(model)
        assert not hasattr(ema.ema, "average"), "it was set after the model had been copied"
        ema.update_attr(model)
        assert ema.ema.average is ema
        with ema.average_parameters(model):
            assert_same(model.state_dict(), ema.ema.state_dict())


def test_each_of_several_profiles_can_be_evaluated(client, name, model):
    profiles = {"slow": "constant:decay=0.75"}
    with ModelEMA(model, schedule="constant:decay=0.5", profiles=profiles, name=name, client=client) as ema:
        start = model.head.bias.detach().clone()
        change(model)
        ema.update(model)
        for profile, moved in (("ema", 0.5), ("slow", 0.25)):
            with ema.average_parameters(model, profile):
                torch.testing.assert_close(model.head.bias.detach(), start + moved)


def test_a_nan_is_warned_of_and_does_not_reach_the_average(client, name, model):
    with ModelEMA(model, name=name, client=client) as ema:
        ema.update(model)
        good = model.head.bias.detach().clone()
        with torch.no_grad():
            model.head.bias[1] = float("nan")
        ema.update(model)
        with pytest.warns(RuntimeWarning, match="head.bias"):
            averaged = ema.ema
        assert torch.isfinite(averaged.head.bias).all()
        with torch.no_grad():
            model.head.bias.copy_(good)
        ema.update(model)
        assert ema.updates == 3
        assert torch.isfinite(ema.ema.head.bias).all()


def test_model_ema_is_neither_copied_nor_pickled_but_its_module_is(client, name, model):
    with ModelEMA(model, name=name, client=client) as ema:
        with pytest.raises(TypeError, match="state_dict"):
            pickle.dumps(ema)
        with pytest.raises(TypeError):
            copy.deepcopy(ema)
        assert copy.deepcopy(ema.ema).half().head.weight.dtype == torch.float16


def test_an_optimizer_does_not_keep_it_alive(daemon, model):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    ema = ModelEMA(model, optimizer=optimizer, url=daemon.url)
    ema.update(model)
    name, reference = ema.name, weakref.ref(ema)
    del ema
    gc.collect()
    assert reference() is None
    train_step(model, optimizer, torch.Generator())
    with emad.Client(daemon.url) as client:
        client.view(name).close()


def test_what_is_not_a_model_or_an_optimizer_is_refused(client, name, model):
    with pytest.raises(TypeError, match="Module"):
        ModelEMA([model.parameters()], name=name, client=client)
    with pytest.raises(TypeError, match="optimizer"):
        ModelEMA(model, name=name, client=client, optimizer=[model.parameters()])


def test_a_decay_beside_another_schedule_is_told_to_have_no_effect(client, name, model):
    with pytest.warns(RuntimeWarning, match=r"ignoring decay=0\.99, tau=500, because schedule='swa'"):
        ModelEMA(model, decay=0.99, tau=500, schedule="swa", name=name, client=client).close()
    with pytest.warns(RuntimeWarning, match=r"ignoring decay=0\.9, because schedule='yolo'"):
        ModelEMA(model, decay=0.9, profiles={"ema": "yolo"}, name=f"{name}/twice", client=client).close()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        ModelEMA(model, decay=0.99, schedule="constant: decay=.99;copy=*.bias", name=f"{name}/same", client=client).close()
    with pytest.raises(TypeError, match="schedule is 0.999; expected a string such as 'constant:decay=0.999'"):
        ModelEMA(model, schedule=0.999, client=client)

"""Layers that derive something from their weights in eval(), against a copy with the EMA and a run without one."""

import contextlib
import copy

import emad.torch
import pytest
import torch
from ema_classes import KINDS
from peers import library
from torch import nn

loralib = library("loralib")
X = torch.randn(6, 4, generator=torch.Generator().manual_seed(0))
SCHEDULE = "constant:decay=0.5"


class Cached(nn.Linear):
    """Computes with a normalized weight, which it keeps in eval mode."""

    kept = None

    def train(self, mode=True):
        self.kept = None if mode else nn.functional.normalize(self.weight.detach())
        return super().train(mode)

    def forward(self, x):
        return x @ (nn.functional.normalize(self.weight) if self.training else self.kept).T + self.bias


class Folding(nn.Sequential):
    """A parent that changes the weights of its children, in eval() itself."""

    is_folded = False

    def train(self, mode=True):
        if mode and self.is_folded:
            self[0].weight.data, self.is_folded = self[0].weight.data / 2, False
        return super().train(mode)

    def eval(self):
        if not self.is_folded:
            self[0].weight.data, self.is_folded = self[0].weight.data * 2, True
        return super().eval()

    def forward(self, x):
        return super().forward(x if self.is_folded else 2 * x)


def adapted():
    layers = [loralib.Linear(4, 8, r=2), nn.Tanh(), loralib.MergedLinear(8, 4, r=2, enable_lora=[True, False])]
    return nn.Sequential(*layers)


MODELS = {
    "loralib": adapted,
    "cached": lambda: nn.Sequential(Cached(4, 4)),
    "folding": lambda: Folding(nn.Linear(4, 4), nn.Sequential(nn.Linear(4, 4))),
}


class Job:
    """A training, and the EMA of its weights in a copy of the model."""

    def __init__(self, kind):
        torch.manual_seed(0)
        self.model = MODELS[kind]()
        self.optimizer = torch.optim.Adam([one for one in self.model.parameters() if one.requires_grad], 0.1)
        self.average = copy.deepcopy(self.model)

    def step(self):
        self.optimizer.zero_grad()
        (self.model.train()(X) - X.roll(1, 1)).square().mean().backward()
        self.optimizer.step()
        for average, weight in zip(self.average.parameters(), self.model.parameters()):
            average.data.lerp_(weight.data, 0.5)

    def check(self, model):
        torch.testing.assert_close(model(X), copy.deepcopy(self.average).eval()(X), rtol=1e-4, atol=1e-5)


@contextlib.contextmanager
def stored(ema, model):
    ema.store(model.parameters())
    ema.copy_to(model.parameters())
    yield
    ema.restore(model.parameters())


WAYS = {
    "ModelEMA": ("ModelEMA", lambda ema, model: ema.average_parameters(model)),
    "EMA": ("EMA", lambda ema, model: ema.average_parameters()),
    "torch_ema": ("ExponentialMovingAverage", lambda ema, model: ema.average_parameters()),
    "torch_ema-store": ("ExponentialMovingAverage", stored),
    "diffusers-store": ("EMAModel", stored),
}
# What the script calls before the block, at its start, and at its end.
ORDERS = [("eval", "", ""), ("", "eval", ""), ("", "eval", "train"), ("eval", "", "train"), ("eval", "eval", "")]


def switch(model, mode):
    if mode:
        getattr(model, mode)()


pytestmark = pytest.mark.filterwarnings("ignore:emad. ignoring .* because schedule")


@pytest.fixture
def options(daemon, name):
    return {"name": name, "url": daemon.url, "schedule": SCHEDULE}


@pytest.mark.parametrize("order", ORDERS, ids="-".join)
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("kind", MODELS)
def test_a_swap_validates_the_ema_and_leaves_the_training_alone(options, kind, way, order):
    job, alone = Job(kind), Job(kind)
    adapter, swap = KINDS[WAYS[way][0]], WAYS[way][1]
    with adapter.make(job.model, optimizer=job.optimizer, **options) as ema:
        for _ in range(3):
            job.step()
            adapter.update(ema, job.model)
            switch(job.model, order[0])
            with swap(ema, job.model):
                switch(job.model, order[1])
                job.check(job.model)
                switch(job.model, order[2])
            alone.step()
            for mode in order:
                switch(alone.model, mode)
            assert [one.training for one in job.model.modules()] == [one.training for one in alone.model.modules()]
            torch.testing.assert_close(job.model.state_dict(), alone.model.state_dict())
            torch.testing.assert_close(job.model(X), alone.model(X))
    assert [vars(one).keys() for one in job.model.modules()] == [vars(one).keys() for one in alone.model.modules()]


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("mode", ["train", "eval"])
def test_the_bits_come_back_also_where_only_the_adapter_is_averaged(options, mode, dtype):
    model = nn.Sequential(loralib.Linear(64, 64, r=2)).to(dtype)
    with emad.torch.ExponentialMovingAverage([model[0].lora_A, model[0].lora_B], 0.5, **options) as ema:
        model[0].lora_B.data.normal_()
        ema.update()
        switch(model, mode)
        before = copy.deepcopy(model.state_dict())
        with ema.average_parameters():
            model.eval()
            switch(model, mode)
        torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


@pytest.mark.parametrize("kind", MODELS)
def test_models_in_eval_mode_get_the_ema_for_good(options, client, kind):
    job, other, reader = Job(kind), MODELS[kind]().eval(), MODELS[kind]().eval()
    with emad.torch.ModelEMA(job.model, **options) as ema:
        for _ in range(2):
            job.step()
            ema.update(job.model)
            ema.copy_to(other)
            job.check(other)
            with client.view(ema.name) as view:
                view.load_into(reader)
            job.check(reader)
        ema.copy_to(job.model.eval())
    job.check(job.model)
    job.check(job.model.train())


@pytest.mark.parametrize(
    ("adapter", "attribute"),
    [("ModelEMA", "ema"), ("AveragedModel", "module"), ("ModelEmaV3", "module"), ("EMA", "ema_model")],
)
@pytest.mark.parametrize("kind", MODELS)
def test_the_averaged_module_may_change_its_mode_and_is_resumed(options, kind, adapter, attribute):
    job = Job(kind)
    options = {**options, "avg_fn": None} if adapter == "AveragedModel" else options
    with KINDS[adapter].make(job.model, **options) as ema:
        kept = getattr(ema, attribute)
        for mode in ("eval", "", "train", "eval", ""):
            job.step()
            KINDS[adapter].update(ema, job.model)
            switch(kept, mode)
            job.check(kept)
        state = copy.deepcopy(ema.state_dict())
    with KINDS[adapter].make(job.model, **options) as ema:
        ema.load_state_dict(state)
        job.step()
        KINDS[adapter].update(ema, job.model)
        job.check(getattr(ema, attribute))


def test_what_is_loaded_into_the_averaged_module_is_the_ema(options):
    job = Job("loralib")
    job.step()
    with emad.torch.ModelEMA(job.model, **options) as ema:
        ema.ema.load_state_dict(copy.deepcopy(job.average).eval().state_dict())
        ema.updates = 1
        job.step()
        ema.update(job.model)
        job.check(ema.ema)


def test_a_frozen_layer_that_stays_merged_is_not_merged_again(options):
    model = nn.Sequential(loralib.Linear(4, 4, r=2), nn.Linear(4, 4))
    model[0].lora_B.data.normal_()
    model[0].requires_grad_(False).eval()
    expected = model(X)
    with emad.torch.ModelEMA(model, **options) as ema:
        ema.update(model)
        with ema.average_parameters(model.eval()):
            torch.testing.assert_close(model(X), expected)
        torch.testing.assert_close(ema.ema(X), expected)


@pytest.mark.parametrize("kind", MODELS)
def test_eval_right_after_an_update_does_not_reach_the_ema(options, kind):
    job = Job(kind)
    with emad.torch.ModelEMA(job.model, optimizer=job.optimizer, non_blocking=True, **options) as ema:
        assert not ema._engine.pusher.is_asynchronous
        for _ in range(3):
            job.step()
            ema.update(job.model)
            job.model.eval()
        job.check(ema.ema)


@pytest.mark.parametrize("call", ["copy_to", "average_parameters", "load_into"])
def test_a_model_with_none_of_the_tensors_is_refused(options, client, call):
    model = nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 4))
    with emad.torch.ModelEMA(model, **options) as ema:
        ema.update(model)
        ema.flush()

        def give(target):
            if call == "load_into":
                with client.view(ema.name) as view:
                    return view.load_into(target, strict=False)
            with getattr(ema, call)(target) or contextlib.nullcontext():
                return None

        with pytest.raises(emad.ManifestError, match=r"the EMA has '0\.\w+', and the model has 'wrapped\.0\.weight'"):
            give(nn.ModuleDict({"wrapped": model}))
        give(model[:1])


@pytest.mark.parametrize("kind", ["ModelEMA", "AveragedModel", "ModelEmaV3", "EMA"])
def test_a_state_with_none_of_the_tensors_is_refused_with_a_name_from_each_side(daemon, kind):
    saving, loading = (nn.ModuleDict({key: nn.Linear(2, 2)}) for key in ("saved", "own"))
    with KINDS[kind].make(saving, url=daemon.url) as one, KINDS[kind].make(loading, url=daemon.url) as other:
        KINDS[kind].update(one, saving)
        with pytest.raises((emad.ManifestError, RuntimeError), match=r"(?s)(?=.*saved\.weight)(?=.*own\.weight)"):
            other.load_state_dict(one.state_dict())

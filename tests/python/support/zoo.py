"""Awkward models. Each takes 8 features and returns 8. To test a new one with every class and callback, add it to ZOO."""

import copy
import warnings

import pytest
import torch
from torch import nn


def linear():
    return nn.Linear(8, 8)


class Buffered(nn.Module):
    """A layer with buffers of any names, which change while it trains."""

    def __init__(self, names):
        super().__init__()
        self.inner = linear()
        for name in names:
            self.register_buffer(name, torch.zeros(8))

    def forward(self, x):
        for index, buffer in enumerate(self.buffers() if self.training else ()):
            buffer.add_(x.detach().mean(0) + index)
        return self.inner(x)


class Renaming(nn.Module):
    """A wrapper that takes itself out of the names in its state_dict."""

    def __init__(self, inner):
        super().__init__()
        self.wrapped = inner
        self._register_state_dict_hook(Renaming._hide)
        self._register_load_state_dict_pre_hook(Renaming._unhide)

    def _hide(self, state, prefix, _):
        for key in [key for key in state if key.startswith(f"{prefix}wrapped.")]:
            state[prefix + key[len(f"{prefix}wrapped.") :]] = state.pop(key)

    @staticmethod
    def _unhide(state, prefix, *_):
        for key in [key for key in state if key.startswith(prefix)]:
            state[f"{prefix}wrapped.{key[len(prefix) :]}"] = state.pop(key)

    def forward(self, x):
        return self.wrapped(x)


class WithExtraState(nn.Linear):
    def __init__(self, extra):
        super().__init__(8, 8)
        self.extra = extra

    def get_extra_state(self):
        return self.extra

    def set_extra_state(self, state):
        self.extra = state


class InitializedFromData(nn.Module):
    """Sets its parameter from the first batch and notes that in an integer, as ActNorm does."""

    def __init__(self):
        super().__init__()
        self.shift = nn.Parameter(torch.zeros(8))
        self.register_buffer("is_set", torch.tensor(0, dtype=torch.uint8))

    def forward(self, x):
        if not self.is_set:
            self.shift.data.copy_(-x.detach().mean(0))
            self.is_set.fill_(1)
        return x + self.shift


def tied():
    model = nn.Sequential(linear(), nn.Tanh(), linear())
    model[2].weight = model[0].weight
    return model


def checkpointed():
    wrappers = pytest.importorskip("torch.distributed.algorithms._checkpoint.checkpoint_wrapper")
    return nn.Sequential(linear(), wrappers.checkpoint_wrapper(linear()), linear())


def quantization_aware():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        quantization = pytest.importorskip("torch.ao.quantization")
        model = nn.Sequential(quantization.QuantStub(), linear(), quantization.DeQuantStub())
        model.qconfig = quantization.get_default_qat_qconfig("fbgemm")
        return quantization.prepare_qat(model)


def parametrized():
    layer = linear()
    nn.utils.parametrize.register_parametrization(layer, "weight", nn.Tanh())
    return nn.Sequential(layer, linear())


class Observed(nn.Module):
    """Notes the range of its inputs while it trains, as for quantization after the training."""

    def __init__(self):
        super().__init__()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            self.observer = pytest.importorskip("torch.ao.quantization.observer").MinMaxObserver()

    def forward(self, x):
        return self.observer(x) if self.training else x


def weight_norm():
    return nn.Sequential(getattr(nn.utils.parametrizations, "weight_norm", nn.utils.weight_norm)(linear()), linear())


def meta_initialized():
    model = nn.Sequential(nn.Linear(8, 8, device="meta"), nn.LayerNorm(8, device="meta")).to_empty(device="cpu")
    for layer in model:
        layer.reset_parameters()
    return model


def with_compiled_layer():
    return nn.Sequential(linear(), torch.compile(linear(), backend="eager"))


def shared_layer():
    layer = nn.Sequential(linear(), nn.BatchNorm1d(8))
    return nn.Sequential(layer, nn.Tanh(), layer)


class LowRank(nn.Module):
    """LoRA as a parametrization of a frozen weight."""

    def __init__(self):
        super().__init__()
        self.down, self.up = nn.Parameter(torch.randn(2, 8) / 8), nn.Parameter(torch.zeros(8, 2))

    def forward(self, weight):
        return weight + self.up @ self.down


def low_rank():
    return nn.Sequential(
        nn.utils.parametrize.register_parametrization(linear().requires_grad_(False), "weight", LowRank()), nn.Tanh()
    )


class Shuffled(nn.Module):
    """Has a child that is called like a wrapper's, random integers, a mask, and a buffer that is not saved."""

    def __init__(self):
        super().__init__()
        self.module, self.weight = linear(), nn.Parameter(torch.ones(8))
        self.register_buffer("order", torch.randperm(8))
        self.register_buffer("mask", torch.rand(8) < 0.7)
        self.register_buffer("cache", torch.ones(8), persistent=False)

    def forward(self, x):
        return self.module(x)[:, self.order] * self.weight * self.mask * self.cache


class InFloat8(nn.Module):
    """A frozen weight and a buffer in float8, beside a layer that is trained."""

    def __init__(self):
        super().__init__()
        self.base, self.adapter = nn.Parameter(torch.randn(8, 8).to(torch.float8_e4m3fn), requires_grad=False), linear()
        self.register_buffer("scale", torch.ones(8).to(torch.float8_e5m2))

    def forward(self, x):
        return x @ self.base.float().T * self.scale.float() / 8 + self.adapter(x)


ZOO = {
    "batch-norm": lambda: nn.Sequential(linear(), nn.BatchNorm1d(8), linear()),
    "buffer-called-weight": lambda: nn.Sequential(Buffered(["weight", "bias"]), linear()),
    "many-buffers": lambda: nn.Sequential(Buffered([a + b for a in "abcdef" for b in "uvwxyz"]), linear()),
    "tied": tied,
    "frozen": lambda: nn.Sequential(linear().requires_grad_(False), linear()),
    "checkpoint-wrapper": checkpointed,
    "renaming-wrapper": lambda: nn.Sequential(linear(), Renaming(linear())),
    "quantization-aware": quantization_aware,
    "extra-state": lambda: nn.Sequential(WithExtraState({"format": 2}), WithExtraState(torch.arange(3.0))),
    "parametrized": parametrized,
    "initialized-from-data": lambda: nn.Sequential(InitializedFromData(), linear()),
    "observed": lambda: nn.Sequential(linear(), Observed(), linear()),
    "weight-norm": weight_norm,
    "orthogonal": lambda: nn.Sequential(nn.utils.parametrizations.orthogonal(linear()), linear()),
    "meta-initialized": meta_initialized,
    "compiled-layer": with_compiled_layer,
    "shared-layer": shared_layer,
    "low-rank": low_rank,
    "frozen-float8": InFloat8,
    "shuffled": lambda: nn.Sequential(Shuffled(), linear()),
}


def build(kind, seed=0):
    """A model that has seen one batch, so that quantizers have their shapes."""
    torch.manual_seed(seed)
    model = ZOO[kind]()
    if kind == "quantization-aware":
        model(torch.randn(4, 8))
    return model


def without_float8(model):
    """For the originals, which cannot compute with float8: a model that has such tensors in float32, and shares the others."""
    tensors = {id(tensor): tensor for tensor in (*model.parameters(), *model.buffers())}
    narrow = {key: copy.deepcopy(tensor) for key, tensor in tensors.items() if "float8" in str(tensor.dtype)}
    for tensor in narrow.values():
        tensor.data = tensor.data.float()
    return copy.deepcopy(model, {**tensors, **narrow}) if narrow else model


def steps(model, count, seed=0):
    """Trains, and yields after each step."""
    optimizer, generator = torch.optim.SGD(model.parameters(), 0.1), torch.Generator().manual_seed(seed)
    for step in range(count):
        optimizer.zero_grad()
        (model(torch.randn(4, 8, generator=generator)) - 1).square().mean().backward()
        optimizer.step()
        yield step + 1

"""One table of the forms that other people's models and optimizers take. Each computes with 8 features."""

import collections

import torch
from torch import nn


class Plain(nn.Module):
    def __init__(self):
        super().__init__()
        self.both, self.out = nn.Parameter(torch.randn(8, 8) / 3), nn.Linear(8, 8)
        self.register_buffer("scale", torch.ones(8))

    def forward(self, x):
        return (self.out(torch.tanh(x @ self.both)) * self.scale).clone()


class Converting(Plain):
    """Its hooks save and load `both` in another form."""

    def __init__(self):
        super().__init__()
        self._register_state_dict_hook(type(self).save)
        self._register_load_state_dict_pre_hook(type(self).load, with_module=True)


class Split(Converting):
    def save(self, state, prefix, _):
        left, right = state.pop(prefix + "both").chunk(2, 1)
        state[prefix + "left"], state[prefix + "right"] = left.clone(), right.clone()

    def load(self, state, prefix, *_):
        state[prefix + "both"] = torch.cat([state.pop(prefix + "left"), state.pop(prefix + "right")], 1)


class Fused(Converting):
    def save(self, state, prefix, _):
        state[prefix + "all"] = torch.cat([state.pop(prefix + "both"), state.pop(prefix + "out.weight")], 1)

    def load(self, state, prefix, *_):
        if prefix + "all" in state:
            state[prefix + "both"], state[prefix + "out.weight"] = state.pop(prefix + "all").chunk(2, 1)


class Gathered(Converting):
    """As torchtitan's Q, K and V: the hooks put a sharded tensor together, which needs the other ranks."""

    def save(self, state, prefix, _):
        top, bottom = replicated(state, prefix, "both").chunk(2)
        state[prefix + "top"], state[prefix + "bottom"] = top.clone(), bottom.clone()

    def load(self, state, prefix, *_):
        state[prefix + "both"] = torch.cat([replicated(state, prefix, key) for key in ("top", "bottom")])


def replicated(state, prefix, key):
    tensor = state.pop(prefix + key)
    if hasattr(tensor, "redistribute"):
        return tensor.redistribute(placements=[torch.distributed.tensor.Replicate()])
    return tensor


class Renamed(Converting):
    def save(self, state, prefix, _):
        state[prefix + "gamma"] = state.pop(prefix + "both")

    def load(self, state, prefix, *_):
        if prefix + "gamma" in state:
            state[prefix + "both"] = state.pop(prefix + "gamma")


class Transposed(Converting):
    """Name and shape do not show that the tensor was converted."""

    def save(self, state, prefix, _):
        state[prefix + "both"] = state[prefix + "both"].t().contiguous()

    def load(self, state, prefix, *_):
        self.save(state, prefix, None)


class LoadingItself(Renamed):
    """Its hook writes into the parameter, and hides that the key is missing."""

    def __init__(self):
        super().__init__()
        self.register_load_state_dict_post_hook(LoadingItself.forgive)

    def load(self, state, prefix, *_):
        if prefix + "gamma" in state:
            with torch.no_grad():
                self.both.copy_(state.pop(prefix + "gamma"))

    def forgive(self, keys):
        keys.missing_keys[:] = [key for key in keys.missing_keys if not key.endswith("both")]


class Tiny(Plain):
    """Its tensors have the sizes and the dtype that comparisons with 0 and 1 single out."""

    def __init__(self):
        super().__init__()
        self.gains = nn.ParameterList(torch.rand(shape) for shape in ((), (1,), (1, 1)))
        self.register_buffer("scale_bytes", torch.ones(3).to(getattr(torch, "float8_e4m3fn", torch.half)))

    def forward(self, x):
        return super().forward(x) * sum(self.gains)


class Shadowing(Plain):
    def __init__(self):
        super().__init__()
        self.buffers, self.modules = [], []


class ReturningNothing(nn.Module):
    """As Megatron's Float16Module."""

    def __init__(self, module=None):
        super().__init__()
        self.module = module or Plain()

    def forward(self, x):
        return self.module(x)

    def state_dict(self, destination=None, prefix="", keep_vars=False):
        return self.module.state_dict(destination=destination, prefix=prefix, keep_vars=keep_vars)

    def load_state_dict(self, state_dict, strict=True):
        self.module.load_state_dict(state_dict, strict=strict)


class AlwaysStrict(Plain):
    def load_state_dict(self, state_dict):
        super().load_state_dict(state_dict)

    def train(self, mode=True):
        super().train(mode)


class DistributedDataParallel(ReturningNothing):
    """As Megatron's."""

    def __init__(self):
        super().__init__()
        self.buffers = []


class Stage(nn.Module):
    """As torchtitan's: the whole model without the layers of the other stages."""

    def __init__(self, number, layer):
        super().__init__()
        self.first = nn.Linear(8, 8) if number == 0 else None
        self.layers = nn.ModuleDict({str(number): layer})
        self.register_buffer("table", torch.ones(8), persistent=False)

    def forward(self, x):
        (layer,) = self.layers.values()
        return layer(x if self.first is None else self.first(x))


def stages():
    return [Stage(0, Split()), Stage(2, Plain())]


CONVERTING = {kind.__name__: kind for kind in (Split, Fused, Gathered, Renamed, Transposed, LoadingItself)}
MODELS = {
    **CONVERTING,
    **{kind.__name__: kind for kind in (Plain, Shadowing, ReturningNothing, AlwaysStrict, DistributedDataParallel)},
    "Tiny": Tiny,
    "stages": stages,
    "wrapped stages": lambda: [ReturningNothing(stage) for stage in stages()],
    "one stage": lambda: [Plain()],
}


def adam(parameters):
    return torch.optim.Adam(parameters, 0.02, foreach=False)


class Holding:
    """Steps, saves and loads the optimizers in `self.inner()`."""

    def step(self):
        for one in self.inner():
            one.step()

    def state_dict(self):
        return [one.state_dict() for one in self.inner()]

    def load_state_dict(self, states):
        for one, state in zip(self.inner(), states):
            one.load_state_dict(state)


class Container(Holding, torch.optim.Optimizer):
    """As torchtitan's: an Optimizer whose own state stays empty."""

    def __init__(self, parameters):
        self.optimizers = [adam(parameters[:1]), adam(parameters[1:])]
        torch.optim.Optimizer.__init__(self, parameters, {})

    def inner(self):
        return self.optimizers


class ByName(Holding):
    def __init__(self, parameters):
        self.parts = {"matrices": adam(parameters[:1]), "others": adam(parameters[1:])}

    def inner(self):
        return self.parts.values()


class Chained(Holding):
    """As Megatron's: its state is no dict, and a property asserts."""

    def __init__(self, parameters):
        self.chained_optimizers = [adam(parameters[:1]), adam(parameters[1:])]

    def inner(self):
        return self.chained_optimizers

    @property
    def optimizer(self):
        raise AssertionError("it has more than one optimizer")

    @property
    def state(self):
        pairs = [((number, key), value) for number, one in enumerate(self.inner()) for key, value in one.state.items()]
        return collections.namedtuple("Proxy", "items")(lambda: pairs)


class WithList(torch.optim.Optimizer):
    """Momentum in a list of tensors."""

    def __init__(self, parameters):
        super().__init__(parameters, {"lr": 0.02})
        self.state = [torch.zeros_like(one) for one in parameters]

    @torch.no_grad()
    def step(self):
        for parameter, momentum in zip(self.param_groups[0]["params"], self.state):
            parameter.sub_(momentum.mul_(0.5).add_(parameter.grad), alpha=0.02)

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


OPTIMIZERS = {"Adam": adam, **{kind.__name__: kind for kind in (Container, ByName, Chained, WithList)}}
OPTIMIZERS["stateless"] = lambda parameters: torch.optim.SGD(parameters, 0.02)

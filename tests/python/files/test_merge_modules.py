"""Each weight of a model that was pickled whole is averaged or named in a warning, however the model stores it."""

import collections
import types

import emad
import emad.migrate
import pytest
import torch
from test_merge_torch import assert_mean, in_own_directory, load, network, save  # noqa: F401
from torch import nn

Pair = collections.namedtuple("Pair", "weights step")


class Rebuilt(nn.Module):
    """Pickles its contents as an argument."""

    def __init__(self, inner):
        super().__init__()
        self.inner = inner

    def __reduce__(self):
        return Rebuilt, (self.inner,)


class Packed(nn.Linear):
    """Pickles its weight without a name."""

    def __getstate__(self):
        return [self.weight.detach()]


def model_with(extra):
    model = network()
    model.extra = extra
    return model


@pytest.mark.long
@pytest.mark.filterwarnings("error::emad.ResumeWarning")
@pytest.mark.parametrize("is_whole", [False, True])
@pytest.mark.parametrize("ways", ["compile", "trace", "trace compile"])
def test_compiled_and_traced_modules_are_merged_and_imported(ways, is_whole):
    pytest.importorskip("torch", "2.5", reason="earlier releases cannot pickle compiled modules")

    def make():
        part = torch.fx.symbolic_trace(network()) if "trace" in ways else network()
        part = torch.compile(part, backend="eager") if "compile" in ways else part
        return part if is_whole else model_with(part)

    models = [make(), make()]
    files, states = save(models), [model.state_dict() for model in models]
    for output in ("merged.pt", "merged.safetensors"):
        emad.merge(files, output)
    assert_mean(load("merged.pt").state_dict(), states)
    assert_mean(load("merged.safetensors"), states)
    torch.save(states[0], "state.pt")
    torch.testing.assert_close(emad.migrate.load(files[0]).tensors, emad.migrate.load("state.pt").tensors)


HIDDEN = {
    "argument": lambda: model_with(Rebuilt(nn.LayerNorm(5))),
    "state": lambda: model_with(Packed(7, 7)),
    "unregistered": lambda: model_with([nn.Linear(7, 7)]),
    "shadow": lambda: model_with(types.SimpleNamespace(shadow=[torch.rand(3, 4)])),
    "namedtuple": lambda: {"model": network().state_dict(), "extra": Pair(network().state_dict(), 1)},
}


@pytest.mark.parametrize("kind", HIDDEN)
def test_weights_that_cannot_be_averaged_are_named(kind):
    with pytest.raises(emad.ManifestError, match="'extra"):
        emad.merge(save([HIDDEN[kind]() for _ in range(2)]), "merged.pt")


def test_import_refuses_a_submodule_that_it_cannot_read():
    with pytest.raises(emad.ArgumentError, match="'extra'"):
        emad.migrate.load(*save([HIDDEN["argument"]()]))


@pytest.mark.filterwarnings("ignore::FutureWarning", "error::emad.ResumeWarning")
def test_caches_aliases_and_optimizers_cause_no_warning():
    def make():
        model = model_with(nn.ModuleList([nn.LSTM(2, 2), nn.utils.weight_norm(nn.Linear(4, 3))]))
        model.grids, model.alias, model.solver = [torch.rand(5, 2)], [model[0]], torch.optim.Adam(model.parameters())
        model.register_buffer("mask", torch.rand(6, 6), persistent=False)
        model.solver.step()
        return model

    models = [make(), make()]
    emad.merge(save(models), "merged.pt")
    assert_mean(load("merged.pt").state_dict(), [model.state_dict() for model in models])

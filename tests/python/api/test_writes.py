"""Weights that are changed behind a push: what was copied of them half never enters an average."""

import gc
import warnings

import emad
import pytest
import torch
from conftest import WAIT_SECONDS
from emad._ema.write_check import CHECKED_STEPS
from emad._models import optimizers
from emad.torch import ModelEMA


def test_a_snapshot_that_was_changed_before_the_fence_is_left_out(client, name):
    tensors = {"a": torch.zeros(4), "b": torch.zeros(4)}
    trainer = client.trainer(name, tensors, profiles={"ema": "constant:decay=0"})
    trainer.push_begin(1, tensors)
    trainer.fence()
    tensors["b"].fill_(1)
    trainer.push_begin(2, tensors)
    tensors["b"].fill_(2)
    with pytest.raises(emad.ChangedError, match=r"'b' was changed before .* call fence\(\)"):
        trainer.fence()
    trainer.fence()
    assert trainer.flush().step == 1
    trainer.push_begin(3, tensors)
    assert trainer.flush().step == 3
    with client.view(name) as view:
        assert (view["b"] == 2).all()
    trainer.push_begin(4, tensors)
    tensors["a"].fill_(4)
    with pytest.warns(RuntimeWarning, match="'a' was changed before"):
        trainer.close()
    with client.view(name) as view:
        assert view.step == 3


def test_a_fused_optimizer_waits_for_the_copy(client, name):
    """PyTorch does not count a fused optimizer's writes."""
    weights = {str(index): torch.ones(1 << 18, requires_grad=True) for index in range(16)}
    optimizer = torch.optim.SGD(weights.values(), lr=1, fused=True)
    for weight in weights.values():
        weight.grad = torch.ones_like(weight)
    with client.trainer(name, weights, profiles={"ema": "constant:decay=0"}) as trainer:
        for step in range(1, 5):
            pushed = weights["0"][0].item()
            trainer.push_begin(step, weights)
            optimizer.step()
            assert trainer.flush().step == step
            with client.view(name) as view:
                assert all((view[key] == pushed).all() for key in weights)


def test_an_optimizer_of_sharded_weights_is_heard(one_process):
    """Such an optimizer has other tensor objects than those that are copied."""
    sharding = pytest.importorskip("torch.distributed.tensor")
    mesh = sharding.init_device_mesh("cpu", (1,))
    weight = torch.nn.Parameter(sharding.distribute_tensor(torch.ones(4), mesh, [sharding.Shard(0)]))
    place, heard = weight.to_local().data_ptr(), []
    (end,) = optimizers.call_before_steps_of_others(mesh, lambda: {place}, lambda: heard.append("a step"))
    torch.optim.SGD([weight], lr=0.1).step()
    torch.optim.SGD([torch.ones(4, requires_grad=True)], lr=0.1).step()
    end()
    assert heard == ["a step"]


@pytest.mark.long
def test_the_last_snapshot_is_averaged_without_another_call(client, name):
    """The script may do nothing more but wait for an evaluation of this snapshot."""
    tensors = {"a": torch.zeros(4)}
    with client.trainer(name, tensors, profiles={"ema": "constant:decay=0"}) as trainer:
        trainer.push_begin(1, tensors)
        with client.view(name, min_step=1, timeout=WAIT_SECONDS) as view:
            assert view.step == 1


class Normalized(torch.nn.Linear):
    """Changes its own weight in each forward pass, as EDM2's layers do."""

    def forward(self, x):
        with torch.no_grad():
            self.weight.div_(self.weight.norm())
        return super().forward(x)


@pytest.mark.long
@pytest.mark.parametrize(
    "changed_by",
    ["forward", "another optimizer", "another fused one", "load_state_dict"],
)
def test_an_average_holds_whole_snapshots_whoever_changes_weights(client, name, changed_by):
    model = torch.nn.Sequential(*[Normalized(512, 512, bias=False) for _ in range(16)])
    given, other = (torch.optim.SGD(model.parameters(), lr=0.1) for _ in range(2))
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
    fused = torch.optim.SGD(model.parameters(), lr=0.1, fused=True)
    loaded = {key: value + 1 for key, value in model.state_dict().items()}
    change = {
        "forward": lambda: model(torch.ones(1, 512)),
        "another optimizer": other.step,
        "another fused one": fused.step,
        "load_state_dict": lambda: model.load_state_dict(loaded),
    }[changed_by]
    waits = "other" in changed_by
    options = {"optimizer": given, "non_blocking": True, "schedule": "constant:decay=0"}
    with ModelEMA(model, name=name, client=client, **options) as ema:
        for _ in range(CHECKED_STEPS):  # the writes begin later
            given.step()
            ema.update(model)
        for step in range(4):
            given.step()
            before = [parameter.detach().clone() for parameter in model.parameters()]
            ema.update(model)
            change()
            if step == 0 and not waits:
                with pytest.warns(RuntimeWarning, match="was changed before .* from now on update"):
                    ema.fence()
                continue
            with warnings.catch_warnings():
                warnings.simplefilter("error")
                assert all(map(torch.equal, ema.state_dict()["ema"].values(), before))


def test_many_small_tensors_may_change_at_once(client, name):
    """update() copies them before it returns."""
    model = torch.nn.Sequential(*(torch.nn.LayerNorm(4) for _ in range(200)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with (
        warnings.catch_warnings(),
        ModelEMA(model, optimizer=optimizer, schedule="constant:decay=0", name=name, client=client) as ema,
    ):
        warnings.simplefilter("error")
        for value in (2, 3):
            for parameter in model.parameters():
                parameter.data.fill_(value)
            ema.update(model)
            for parameter in model.parameters():
                parameter.data.fill_(0)
            assert all((average == value).all() for average in ema.state_dict()["ema"].values())


def test_an_average_that_is_never_closed_leaves_no_hook_behind(client, name):
    gc.collect()
    others = set(optimizers._before_steps._watches)  # of averages that other tests still have
    model = torch.nn.Linear(2, 2)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    averages = [ModelEMA(model, optimizer=optimizer, name=f"{name}/{i}", client=client) for i in range(2)]
    averages.pop().close()
    assert optimizers._before_steps._hook is not None
    averages.clear()
    gc.collect()
    assert set(optimizers._before_steps._watches) == others
    assert (optimizers._before_steps._hook is None) == (not others)
    optimizer.step()

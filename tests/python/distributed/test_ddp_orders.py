"""Under DistributedDataParallel the EMA may be made before or after wrapping, on all ranks or on rank 0, and updated either way.

As a program this file is one rank.
"""

import copy
import itertools
import sys
import time
from unittest import mock

import emad
import emad.torch
import pytest
import torch

MAKERS = {
    "ModelEMA": lambda model, name, **options: emad.torch.ModelEMA(
        model, schedule="constant:decay=0.5,form=fused", name=name, **options
    ),
    "ModelEmaV3": lambda model, name: emad.torch.ModelEmaV3(model, decay=0.5, name=name),
    "AveragedModel": lambda model, name: emad.torch.AveragedModel(
        model, avg_fn="constant:decay=0.5,form=fused", name=name
    ),
    "EMA": lambda model, name: emad.torch.EMA(model, schedule="constant:decay=0.5,form=fused", name=name),
    "EMAModel": lambda model, name: emad.torch.EMAModel(
        model.parameters(), schedule="constant:decay=0.5,form=fused", name=name
    ),
    "ExponentialMovingAverage": lambda model, name: emad.torch.ExponentialMovingAverage(
        model.parameters(), 0.5, False, name=name
    ),
}
UPDATERS = {
    "AveragedModel": lambda ema, model: ema.update_parameters(model),
    "EMA": lambda ema, model: ema.update(),
    "EMAModel": lambda ema, model: ema.step(model.parameters()),
    "ExponentialMovingAverage": lambda ema, model: ema.update(),
}
SHADOWS = {"ModelEMA": "ema", "ModelEmaV3": "module", "AveragedModel": "module", "EMA": "ema_model"}


def train(prefix, kind, made_of, makers, updated_with):
    rank, name = torch.distributed.get_rank(), f"{prefix}-{kind}-{made_of}-{makers}-{updated_with}"
    takes_part = makers == "all" or rank == 0
    torch.manual_seed(0)
    inner = torch.nn.Linear(4, 4)
    ema = MAKERS[kind](inner, name) if takes_part and made_of == "before" else None
    models = {"wrapper": torch.nn.parallel.DistributedDataParallel(inner), "module": inner}
    ema = MAKERS[kind](models[made_of], name) if takes_part and ema is None else ema
    optimizer, expected = torch.optim.SGD(inner.parameters(), 0.1), inner.weight.detach().clone()
    for step in range(3):
        optimizer.zero_grad()
        models["wrapper"](torch.full((2, 4), step + rank + 1.0)).square().mean().backward()
        optimizer.step()
        expected.lerp_(inner.weight.detach(), 0.5)
        if takes_part:
            UPDATERS.get(kind, lambda ema, model: ema.update(model))(ema, models[updated_with])
    if takes_part:
        ema.flush()
        with emad.Client() as client, client.view(ema.name) as view:
            assert view.updates == 3, name
            torch.testing.assert_close(view.tensor("weight" if "weight" in view else "param.0"), expected, msg=name)
    torch.distributed.barrier()
    if takes_part:
        ema.close()


def each_its_own(prefix):
    """Ranks that give different names train different models."""
    rank = torch.distributed.get_rank()
    model = torch.nn.Linear(4, 4)
    torch.nn.init.constant_(model.weight, rank)
    with emad.torch.ModelEMA(model, name=f"{prefix}-{rank}") as ema:
        assert (ema.ema.weight == rank).all()


def a_name_for_each_rank(prefix, kind, made_of):
    rank, inner = torch.distributed.get_rank(), torch.nn.Linear(4, 4)
    models = {"wrapper": torch.nn.parallel.DistributedDataParallel(inner), "module": inner}
    name, expected = f"{prefix}-{kind}-{made_of}-of-{rank}", inner.weight.detach().clone()
    with MAKERS[kind](models[made_of], name) as ema:
        for _ in range(3):
            inner.weight.data += rank + 1
            expected.lerp_(inner.weight.detach(), 0.5)
            UPDATERS.get(kind, lambda ema, model: ema.update(model))(ema, models["wrapper"])
        ema.flush()
        with emad.Client() as client, client.view(name) as view:
            torch.testing.assert_close(view.tensor("weight" if "weight" in view else "param.0"), expected, msg=name)
    torch.distributed.barrier()


def without_a_name(kind):
    """The ranks share an EMA if a wrapper shows that they train the same weights, and only then."""
    inner, unwrapped = torch.nn.Linear(4, 4), torch.nn.Linear(4, 4)
    wrapper = torch.nn.parallel.DistributedDataParallel(inner)
    for model, count in ((wrapper.module, 1), (unwrapped, 1 if kind == "ModelEmaV3" else 2)):
        with MAKERS[kind](model, None) as ema:
            UPDATERS.get(kind, lambda ema, model: ema.update(model))(ema, model)
            ema.flush()
            names = [None, None]
            torch.distributed.all_gather_object(names, ema.name)
            assert len(set(names)) == count, (kind, names)


def load(ema, kind, state):
    ema.load_state_dict(state)


def read_and_load(ema, kind, state):
    if kind in SHADOWS:
        getattr(ema, SHADOWS[kind]).state_dict()
    ema.state_dict()
    ema.load_state_dict(state)


def load_as_yolo(ema, kind, state):
    ema.ema.load_state_dict({name: torch.ones_like(value) for name, value in ema.ema.state_dict().items()})
    ema.updates = 1


def loaded_by_rank_0_first(prefix, kind, is_new_job, way):
    """Rank 0 has rolled the run back before rank 1 begins to load."""
    name, model = (
        f"{prefix}-{kind}-{is_new_job}-{way.__name__}",
        torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4)),
    )
    ema, states = MAKERS[kind](model, name), []
    for _ in range(3):
        UPDATERS.get(kind, lambda ema, model: ema.update(model))(ema, model)
        states.append(copy.deepcopy(ema.state_dict()))
        torch.distributed.barrier()
    if is_new_job:
        ema.close()
        torch.distributed.barrier()
        ema = MAKERS[kind](model, name)
    for rank in range(2):
        torch.distributed.barrier()
        if rank == torch.distributed.get_rank():
            way(ema, kind, states[0])
    UPDATERS.get(kind, lambda ema, model: ema.update(model))(ema, model)
    ema.flush()
    with emad.Client() as client:
        assert client.show(name)["updates"] == 2, name
    torch.distributed.barrier()
    ema.close()


def skips_steps(prefix, first, is_held):
    """The script leaves steps out. Rank `first` updates before the other, which has not heard of the new count yet."""
    rank, inner = torch.distributed.get_rank(), torch.nn.Linear(4, 4)
    model = torch.nn.parallel.DistributedDataParallel(inner)
    with emad.torch.ModelEmaV3(model, use_warmup=True, name=f"{prefix}-skips-{first}-{is_held}") as ema:
        expected, held = inner.weight.detach().clone(), ema.module if is_held else None
        for step in (1, 2, 5, 6, 20, 21, 22, 40, 60):
            torch.nn.init.constant_(inner.weight, step)
            if is_held:  # A replica's update() may wait for rank 0's, to make the module current.
                torch.distributed.barrier()
                time.sleep(0.2 * (rank != first))
                ema.update(model, step=step)
            for turn in () if is_held else (first, 1 - first):
                torch.distributed.barrier()
                if rank == (turn if step > 1 else turn ^ first):  # rank 0 opens the run
                    ema.update(model, step=step)
            expected.lerp_(inner.weight.detach(), 1 - ema.get_decay(step))
            if is_held:
                torch.testing.assert_close(held.weight, expected)
            with ema.average_parameters(model):
                torch.testing.assert_close(inner.weight, expected)
        torch.distributed.barrier()


@pytest.mark.long
def test_any_order_gives_one_ema(daemon, name):
    from ranks import (  # not in the ranks, which do not have the tests' helpers
        need_gloo,
        run_ranks,
    )

    if need_gloo.args[0]:
        pytest.skip(need_gloo.kwargs["reason"])
    run_ranks(daemon, [__file__, name])


if __name__ == "__main__":
    torch.distributed.init_process_group("gloo")
    for case in itertools.product(range(2), (False, True)):
        skips_steps(sys.argv[1], *case)
    for case in itertools.product(MAKERS, ("before", "wrapper", "module"), ("all", "rank0"), ("wrapper", "module")):
        train(sys.argv[1], *case)
    each_its_own(sys.argv[1])
    with mock.patch("emad._group.copies._OTHER_SECONDS", 0.1):
        for case in itertools.product(MAKERS, ("wrapper", "module")):
            a_name_for_each_rank(sys.argv[1], *case)
    for kind in MAKERS:
        without_a_name(kind)
        for is_new_job in (True, False):
            for way in (load_as_yolo, load, read_and_load) if kind == "ModelEMA" else (load, read_and_load):
                loaded_by_rank_0_first(sys.argv[1], kind, is_new_job, way)

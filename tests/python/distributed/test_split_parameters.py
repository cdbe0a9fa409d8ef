"""Ranks whose plain tensors have equal names and different values. As a program this file is one of four ranks on two nodes."""

import warnings
from unittest import mock

import emad.torch
import pytest
import torch
import torch.distributed as dist
from emad._adapters.for_callbacks import CallbackEMA
from emad._ranks import rendezvous

LATEST = {"schedule": "constant:decay=0"}
MARKS = [{"tensor_model_parallel": True}, {"model_parallel": True}, {"allreduce": False}]


def layer(**marks):
    torch.manual_seed(0)
    model = torch.nn.Linear(4, 4)
    vars(model.weight).update(marks)
    return model


def train(model, changes, **options):
    """Returns the EMA's name, whether the rank has read its own values, and how often it was warned."""
    weight = next(model.parameters())
    with warnings.catch_warnings(record=True) as caught, emad.torch.ModelEMA(model, **LATEST, **options) as ema:
        warnings.simplefilter("always")
        for change in changes:
            weight.data.add_(change)
            ema.update(model)
            dist.barrier()
        raw = weight.detach().clone()
        with ema.average_parameters(model):
            is_own = torch.allclose(weight, raw, atol=1e-5)
        with mock.patch.object(rendezvous, "ask") as ask:
            for _ in range(8):
                ema.update(model)
        assert not ask.called
        dist.barrier()
    return ema.name, is_own, sum(one.category is emad.ModelWarning for one in caught)


def marked_shards_are_refused(rank, model):
    for make in (
        lambda: emad.torch.ModelEMA(model, name="one"),
        lambda: emad.torch.ModelEMA(model, name=f"two-alike-{min(rank, 2)}"),
        lambda: emad.torch.ModelEMA(model, name="one", group=dist.group.WORLD),
        lambda: emad.torch.ModelEmaV3(model, name="one"),
        lambda: emad.torch.AveragedModel(model, name="one"),
        lambda: emad.torch.EMA(model, name="one"),
        lambda: emad.torch.EMAModel(model.parameters(), name="one").step(model.parameters()),  # it registers only then
        lambda: emad.torch.ExponentialMovingAverage(model.parameters(), 0.5, name="one"),
        lambda: CallbackEMA(model, name=f"own-{rank}"),
    ):
        dist.barrier()
        with pytest.raises(ValueError, match="is split among the ranks.*its own name"):
            make()


def marked_shards_have_their_own_emas(rank):
    for name in (None, f"own-{rank}"):
        assert train(layer(**MARKS[0]), [rank + 1] * 2, name=name)[1:] == (True, 0)
    for number, groups in enumerate(([[0, 1], [2, 3]], [[0, 2], [1, 3]])):  # replicas on one node, and on two
        shard = int(rank in groups[1])
        model = torch.nn.parallel.DistributedDataParallel(
            layer(**MARKS[0]), process_group=[dist.new_group(one) for one in groups][shard]
        )
        for name in (f"shard-{number}-{shard}", f"rank-{number}-{rank}"):
            assert train(model, [shard + 1] * 2, name=name) == (name, True, 0)
    stage = torch.nn.ModuleDict({str(rank): layer(**MARKS[0])})
    assert train(stage, [rank + 1] * 2, name="pipeline", group=dist.group.WORLD) == ("pipeline", True, 0)


def marks_without_parallelism_mean_nothing():
    sized = layer(**MARKS[0])
    sized.tp_size = 1
    wrapped = torch.nn.parallel.DistributedDataParallel(layer(**MARKS[0]))
    for number, model in enumerate((sized, wrapped, wrapped.module, layer(allreduce=False, group_name="ep_size_1"))):
        assert train(model, [1, 1], name=f"whole-{number}") == (f"whole-{number}", True, 0)


def refusals_of(changes, **options):
    """Returns on how many ranks update() has raised. The first rank to compare cannot know of a difference yet."""
    model, count = layer(), torch.zeros(())
    with emad.torch.ModelEMA(model, **LATEST, **options) as ema:
        for change in changes:
            model.weight.data.add_(change)
            try:
                ema.update(model)
            except emad.ManifestError:
                count += 1
            dist.all_reduce(count)
            if count:
                break
    return int(count)


def unmarked_shards_are_refused_at_the_start(rank):
    for kind, options in (("replicas", {}), ("group", {"group": dist.group.WORLD})):
        assert refusals_of([rank == 3], name=f"{kind}-at-once", **options)
        assert refusals_of([0, 0, rank + 1, 1], name=f"{kind}-after-warm-up", **options)
        assert train(layer(), [0] * 15 + [rank + 1], name=f"{kind}-late", **options)[2] == (kind == "group")
        assert train(layer(), [rank + 1] * 2, name=f"{kind}-own-{rank}")[1:] == (True, 0)
        assert train(layer(), [1, 1], name=f"{kind}-alike", **options)[1:] == (True, 0)


@pytest.mark.skipif(not dist.is_available(), reason="this PyTorch has no process groups")
def test_no_rank_gets_the_shard_of_another_one_in_silence(tmp_path):
    from nodes import (
        running_nodes,  # not in the ranks, which do not have the tests' helpers
    )
    from ranks import run_ranks

    with running_nodes(tmp_path) as nodes:
        run_ranks(None, [__file__], world=4, nodes=nodes)


if __name__ == "__main__":
    dist.init_process_group("gloo")
    for marks in MARKS:
        marked_shards_are_refused(dist.get_rank(), layer(**marks))
    marked_shards_have_their_own_emas(dist.get_rank())
    marks_without_parallelism_mean_nothing()
    unmarked_shards_are_refused_at_the_start(dist.get_rank())
    dist.destroy_process_group()

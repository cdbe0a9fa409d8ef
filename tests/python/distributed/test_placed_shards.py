"""Shards whose places in the whole model come from sharded_state_dict(), as Megatron's do.

stacks/ trains with megatron-core itself, which takes minutes. As a program this file is one of two ranks.
"""

import copy
from types import SimpleNamespace

import emad
import emad.torch
import pytest
import torch
import torch.distributed as dist

SHAPES = {"column": (4, 3), "gated": (8, 3), "experts": (2, 2, 3), "words": (4, 1), "norm": (1, 3)}


def sharded_tensor(key, data, *offset, shape=None):
    shape, offset = shape or SHAPES[key], (*offset, 0, 0)[: len(SHAPES[key])]
    is_padded = key == "words"
    return SimpleNamespace(key=key, data=data, global_shape=shape, global_offset=offset, allow_shape_mismatch=is_padded)


def factory(key, data, build_fn):
    build = lambda: build_fn(key, data, 0, None)
    return SimpleNamespace(key=key, data=data, replica_id=0, build_fn=build_fn, build=build)


class Layer(torch.nn.Module):
    """A rank's part of `whole`. The gate's halves are views, and the experts are copies, as in Megatron's factories."""

    def __init__(self, whole, rank=0, world=1):
        super().__init__()
        self.rank, self.world, self.word_count = rank, world, len(whole["words"])
        own = {key: whole[key].chunk(world)[rank] for key in ("column", "experts", "words")}
        own["gated"] = torch.cat([half.chunk(world)[rank] for half in whole["gated"].chunk(2)])
        own.update(experts=torch.cat(list(own["experts"]), 1), norm=whole["norm"][0])
        for key, value in own.items():
            self.register_parameter(key, torch.nn.Parameter(value.clone()))

    def sharded_state_dict(self):
        def halves(key, data, *_):
            return [sharded_tensor(key, one, 4 * half + self.rank * len(one)) for half, one in enumerate(data.chunk(2))]

        def experts(key, data, *_):
            data = data.view(2, -1, 3).transpose(0, 1).clone(memory_format=torch.contiguous_format)
            return sharded_tensor(key, data, self.rank * len(data))

        return {
            "column": sharded_tensor("column", self.column, self.rank * len(self.column)),
            "mlp": [factory("gated", self.gated, halves), factory("experts", self.experts, experts)],
            "words": sharded_tensor("words", self.words, self.rank * len(self.words), shape=(self.word_count, 1)),
            "norm": sharded_tensor("norm", self.norm),
        }


def plain(state):
    return {key: one.tolist() for key, one in state.items()}


def weights(step):
    generator = torch.Generator().manual_seed(step)
    return {key: torch.randint(64, shape, generator=generator).float() for key, shape in SHAPES.items()}


def average(last):
    return weights(0) if last == 0 else {key: (one + weights(last)[key]) / 2 for key, one in average(last - 1).items()}


def train(rank, steps, state=None, **options):
    model = Layer(weights(0), rank, 2)
    with emad.torch.ModelEMA(model, schedule="constant:decay=0.5", **options) as ema:
        if state:
            ema.load_state_dict(state)
        for step in steps:
            model.load_state_dict(Layer(weights(step), rank, 2).state_dict())
            ema.update(model)
        assert plain(ema.ema.state_dict()) == plain(Layer(average(steps[-1]), rank, 2).state_dict())
        return copy.deepcopy(ema.state_dict())


def be_rank(rank, client):
    states, world = [None, None], dist.group.WORLD
    dist.all_gather_object(states, train(rank, (1, 2), name="placed"))
    train(rank, (3,), states[rank], name="placed/resumed", group=world)
    train(rank, (1,), name=f"placed/rank-{rank}")
    with pytest.raises(emad.ManifestError):
        train(rank, (3,), states[0], name="placed/mixed")
    with pytest.raises(emad.ManifestError):  # Only equal values give these tensors away as one rank's.
        train(rank, (3,), {"ema": {key: states[0]["ema"][key] for key in SHAPES}, "updates": 2}, name="placed/bare")
    for options in {}, {"step": 2}, {"min_step": 2, "timeout": 0}:
        model = Layer(weights(9), rank, 2)
        with client.view("placed", module=model, group=world, **options) as view:
            view.load_into(model)
        assert plain(model.state_dict()) == plain(Layer(average(2), rank, 2).state_dict())
    for name, step in ("missing", None), ("placed", 3):
        with pytest.raises(emad.Error):
            client.view(name, step=step, timeout=0, group=world)


@pytest.mark.skipif(not dist.is_available(), reason="this PyTorch has no process groups")
def test_the_shards_make_one_ema_that_loads_with_any_parallelism_and_padding(daemon, client):
    from ranks import run_ranks  # not in the ranks, which do not have pytest's fixtures

    run_ranks(daemon, [__file__])
    with client.view("placed") as view:
        assert plain(view.state_dict()) == plain(average(2))
        for word_count, rank, world in (3, 0, 1), (6, 1, 2), (8, 1, 2):
            words = torch.cat([average(2)["words"], torch.zeros(4, 1)])[:word_count]
            model = Layer({**weights(9), "words": words + 1}, rank, world)
            view.load_into(model)
            assert plain(model.state_dict()) == plain(Layer({**average(2), "words": words}, rank, world).state_dict())


if __name__ == "__main__":
    dist.init_process_group("gloo")
    be_rank(dist.get_rank(), emad.Client())
    dist.destroy_process_group()

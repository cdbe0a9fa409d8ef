"""A training script as users write it, which test_nodes_training.py runs on several nodes."""

import argparse
import os

import emad.torch
import torch
import torch.distributed as dist
from torch import nn

SEEN_UPDATE = 2  # after which the script writes its checkpoint


def given():
    parser = argparse.ArgumentParser()
    parser.add_argument("name")
    parser.add_argument(
        "--copies", action="store_true", help="the ranks hold the same weights, not parts of a sharded model"
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument(
        "--steps-before",
        type=int,
        default=0,
        help="before the average is made: they stand for a checkpoint of the training",
    )
    parser.add_argument("--updates", type=int, default=6)
    parser.add_argument("--checkpoint", help="a file that each rank loads if it is there")
    parser.add_argument("--reads", action="store_true", help="the script prints the average")
    return parser.parse_args()


def spread(model, are_copies):
    if are_copies:
        return nn.parallel.DistributedDataParallel(model)
    from torch.distributed.fsdp import fully_shard

    return fully_shard(model)


def main():
    options = given()
    dist.init_process_group("gloo")
    torch.manual_seed(options.seed)
    model = spread(nn.Linear(8, 8), options.copies)
    optimizer = torch.optim.SGD(model.parameters(), 0.01, momentum=0.9)

    def step():
        optimizer.zero_grad()
        model(torch.ones(2, 8) * (1 + dist.get_rank())).square().mean().backward()
        optimizer.step()

    for _ in range(options.steps_before):
        step()
    ema = emad.torch.ModelEMA(model, optimizer=optimizer, name=options.name, schedule="constant:decay=0.5")
    kept = {"model": model, "optimizer": optimizer, "ema": ema}
    path = f"{options.checkpoint}{dist.get_rank()}"
    if options.checkpoint and os.path.exists(path):
        for name, state in torch.load(path, weights_only=False).items():
            kept[name].load_state_dict(state)
    for _ in range(options.updates):
        step()
        ema.update(model)
        if options.checkpoint:
            ema.score(accuracy=-ema.updates)
        if options.checkpoint and ema.updates == SEEN_UPDATE:
            torch.save({name: one.state_dict() for name, one in kept.items()}, path)
    if options.reads:
        with ema.average_parameters(model):
            weight = next(model.parameters()).detach()
            print(getattr(weight, "full_tensor", weight.clone)().tolist())
    print(ema.updates)
    dist.destroy_process_group()


main()

"""The demo's trainer: an ordinary script that checkpoints after each epoch, resumes if it finds a checkpoint, and never evaluates.

training.py MODEL EPOCHS CHECKPOINT prints its progress as lines of JSON. For comparison it also keeps an EMA in the process, and
checkpoints that, too. EMAD_SOCKET says where the daemon is.
"""

from __future__ import annotations

import json
import math
import os
import sys
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "python"))

import emad.torch
from network import BATCH, Network, digits

NOISE = 0.3  # added to the pixels: no image is seen twice, so that the loss does not reach zero
LEARNING_RATE = 0.1  # constant and high: the weights never come to rest, which is what an EMA is for
DECAY, TAU = 0.995, 200


def say(**facts: float) -> None:
    print(json.dumps(facts), flush=True)


def update_in_process(average: dict[str, torch.Tensor], network: torch.nn.Module, step: int) -> None:
    decay = DECAY * (1 - math.exp(-step / TAU))
    weights = network.state_dict()
    for name, value in average.items():
        value.mul_(decay).add_((1 - decay) * weights[name])


def main(name: str, epochs: int, checkpoint: Path) -> None:
    torch.set_num_threads(1)  # the daemon and the evaluator want a core, too
    (images, labels), _ = digits()
    torch.manual_seed(0)
    network = Network()
    optimizer = torch.optim.SGD(network.parameters(), lr=LEARNING_RATE)
    in_process = {key: value.clone() for key, value in network.state_dict().items() if value.is_floating_point()}
    first_epoch = step = 0
    with emad.torch.ModelEMA(network, DECAY, tau=TAU, optimizer=optimizer, name=name, profiles={"raw": "raw"}) as ema:
        if checkpoint.exists():
            last = torch.load(checkpoint, weights_only=False)
            network.load_state_dict(last["network"])
            optimizer.load_state_dict(last["optimizer"])
            ema.load_state_dict(last["ema"])
            in_process, first_epoch, step = last["in_process"], last["epoch"], last["step"]
            say(resumed=step)
        for epoch in range(first_epoch, epochs):
            torch.manual_seed(epoch)
            for batch in torch.randperm(len(labels)).split(BATCH):
                optimizer.zero_grad()
                noisy = images[batch] + NOISE * torch.randn(len(batch), 1, 8, 8)
                torch.nn.functional.cross_entropy(network(noisy), labels[batch]).backward()
                optimizer.step()
                step += 1
                ema.update(network)
                update_in_process(in_process, network, step)
                say(trained=step)
            states = {"network": network.state_dict(), "optimizer": optimizer.state_dict(), "ema": ema.state_dict()}
            torch.save(
                {**states, "in_process": in_process, "epoch": epoch + 1, "step": step}, checkpoint.with_suffix(".tmp")
            )
            os.replace(checkpoint.with_suffix(".tmp"), checkpoint)
        with ema.average_parameters(network):
            say(
                difference=max(
                    float((network.state_dict()[key] - value).abs().max()) for key, value in in_process.items()
                )
            )


if __name__ == "__main__":
    try:
        main(sys.argv[1], int(sys.argv[2]), Path(sys.argv[3]))
    except KeyboardInterrupt:
        sys.exit(130)

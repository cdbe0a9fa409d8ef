"""The demo's evaluator: scores the EMA and the raw weights from the daemon's shared memory. It knows nothing of the trainer's death.

evaluator.py MODEL EVERY LAST_STEP prints a line of JSON for each evaluation. EMAD_SOCKET says where the daemon is.
"""

from __future__ import annotations

import json
import sys
from pathlib import Path

import torch

sys.path.insert(0, str(Path(__file__).resolve().parents[1] / "python"))

import emad
from network import Network, accuracy, digits


def main(name: str, every: int, last_step: int) -> None:
    torch.set_num_threads(1)
    _, test = digits()
    network = Network()
    with emad.Client() as client:
        print(json.dumps({"ready": True}), flush=True)
        for view in client.watch(name, ["ema", "raw"], every=every, until_step=last_step, timeout=600, score=True):
            network.load_state_dict(view.state_dict())
            value = accuracy(network, *test)
            view.score(accuracy=value, lower=False)  # the daemon keeps the best version on disk
            print(json.dumps({"evaluated": view.step, "profile": view.profile, "accuracy": value}), flush=True)


if __name__ == "__main__":
    try:
        main(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
    except KeyboardInterrupt:
        sys.exit(130)

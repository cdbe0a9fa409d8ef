"""What a model really takes of the host's memory, as the kernel counts it, and what the daemon says of that."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import emad
import numpy as np
import pytest
from conftest import DaemonProcess

WEIGHTS_BYTES = 16 << 20
VALUES = {"w": np.ones(WEIGHTS_BYTES // 4, np.float32)}


@pytest.fixture(params=["descriptors", "files"])
def own(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[DaemonProcess]:
    """A daemon whose segments are memfds, or files of a tmpfs."""
    segments = tempfile.mkdtemp(prefix="emad-test-", dir="/dev/shm") if request.param == "files" else ""
    process = DaemonProcess(tmp_path, f"[daemon]\nsegments-dir={segments}\n" if segments else "")
    process.start()
    yield process
    process.kill()
    if segments:
        shutil.rmtree(segments)


def taken(process: DaemonProcess) -> int:
    """How many bytes the kernel has allocated to the segments. The daemon has each of them open twice."""
    folder = Path(f"/proc/{process.process.pid}/fd")
    found = {}
    for entry in folder.iterdir():
        with contextlib.suppress(FileNotFoundError):  # the daemon has closed it meanwhile
            target = os.readlink(entry)
            if "memfd:emad" in target or target.startswith("/dev/shm/"):
                facts = entry.stat()
                found[facts.st_ino] = facts.st_blocks * 512
    return sum(found.values())


def times_weights(process: DaemonProcess, client: emad.Client) -> int:
    """How many copies of the weights the memory holds, rounded: the model's other data and unused parts of huge pages are small."""
    bytes_taken = taken(process)
    assert abs(client.show("net")["memory_bytes"] - bytes_taken) < WEIGHTS_BYTES // 2
    return round(bytes_taken / WEIGHTS_BYTES)


def test_a_model_takes_what_it_needs(own: DaemonProcess) -> None:
    with (
        emad.Client(own.url) as client,
        client.trainer("net", VALUES, profiles={"ema": "constant:decay=0.5"}) as trainer,
    ):
        told = re.search(
            r"; (\d+) MB of weights, (\d+) MB in the daemon, and up to (\d+) MB with one reader",
            trainer.report,
        )
        assert told, trainer.report
        assert [round(int(told[i]) / int(told[1])) for i in (2, 3)] == [3, 5]
        assert times_weights(own, client) == 3
        for step in range(1, 8):
            trainer.push(step, VALUES, wait=True)
        assert times_weights(own, client) == 3
        with client.view("net") as view:
            for step in range(8, 12):
                trainer.push(step, VALUES, wait=True)
            view.check()
        assert times_weights(own, client) == 4


@pytest.mark.parametrize("own", ["files"], indirect=True)
def test_the_next_daemon_takes_no_more(own: DaemonProcess) -> None:
    with (
        emad.Client(own.url) as client,
        client.trainer("net", VALUES, profiles={"ema": "constant:decay=0.5"}) as trainer,
    ):
        trainer.push(1, VALUES, wait=True)
        own.kill()
        own.start()
        assert times_weights(own, client) == 3
        for step in range(2, 6):
            trainer.push(step, VALUES, wait=True)
        assert times_weights(own, client) == 3


def test_the_memory_that_an_optimizer_takes_in_its_first_step_is_known() -> None:
    """In a container the daemon refuses a training for which there is no room beside the average."""
    torch = pytest.importorskip("torch")
    optimizers = pytest.importorskip("emad._models.optimizers")
    model = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 4))
    model[0].bias.requires_grad_(False)
    sizes = {name: tensor.numel() * tensor.element_size() for name, tensor in model.named_parameters()}
    trained = sum(sizes.values()) - sizes["0.bias"]
    makers = {
        "SGD": 0, "Adam": 2, "AdamW": 2, "NAdam": 2, "RAdam": 2, "Adamax": 2, "Adadelta": 2, "ASGD": 1, "RMSprop": 1, "Rprop": 2
    }  # fmt: skip
    for kind, kept in makers.items():
        for options in (
            {},
            {"momentum": 0.9} if kind in ("SGD", "RMSprop") else {"amsgrad": True} if kind in ("Adam", "AdamW") else {},
        ):
            optimizer = getattr(torch.optim, kind)(model.parameters(), lr=0.1, **options)
            made = optimizers.made_in_first_step([optimizer], model.parameters())
            computing = kept * sizes["0.weight"]
            assert made.sure == made.likely == trained * (1 + kept + bool(options)) + computing, (kind, options)
            model(torch.ones(1, 8)).sum().backward()
            optimizer.step()
            found = [
                value for state in optimizer.state.values() for value in state.values() if getattr(value, "dim", int)()
            ]
            assert made.sure - computing == trained + sum(value.numel() * value.element_size() for value in found), (
                kind,
                options,
            )
            if found:  # the optimizer has its state by now
                assert optimizers.made_in_first_step([optimizer], model.parameters()).sure == computing, (kind, options)
            optimizer.zero_grad(set_to_none=True)

    class Lion(torch.optim.Optimizer):  # type: ignore[misc]
        """It may keep one tensor or two: nobody can know."""

        def __init__(self, parameters: object) -> None:
            super().__init__(parameters, {"betas": (0.9, 0.99)})

    class Own(torch.optim.Adam):  # type: ignore[misc]
        """Its step may be another one."""

    for kind in (Lion, Own):
        made = optimizers.made_in_first_step([kind(model.parameters())], model.parameters())
        assert made == (trained, 3 * trained)


@pytest.mark.parametrize("count", [0, 1, 39, 40, 41, 12345, 10**6])
def test_bytes_are_told_in_sizes_of_tensors(count: int) -> None:
    pytest.importorskip("torch")
    from emad._ema import first_step

    sizes = {"b": 40, "w": 4000, "empty": 0}
    found = first_step.in_sizes(count, sizes)
    told = sum(sizes[name] * times for name, times in found.items())
    assert 0 < told and (told == 40 or count - 40 < told <= count)
    assert max(found.values()) < 256


SHARDED = """
import sys
import torch
import emad.torch
from emad._models.optimizers import bytes_here
from torch import distributed, nn
from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard

kind = sys.argv[1]
distributed.init_process_group("gloo")
model = nn.Sequential(nn.Linear(32, 64), nn.Linear(64, 32), nn.Linear(32, 7))
model[0].bias.requires_grad_(kind == "flat")
if kind == "fully_shard":
    trained = fully_shard(model)
elif kind == "flat":
    trained = FullyShardedDataParallel(model, device_id=torch.device("cpu"))
else:  # the first process has most of the weights
    trained = model[:2] if distributed.get_rank() == 0 else model[2:]
optimizer = torch.optim.Adam(trained.parameters())
stages = {"group": distributed.group.WORLD} if kind == "stages" else {}
with emad.torch.ModelEMA(trained, optimizer=optimizer, name=kind, timeout=240, **stages) as ema:
    made = ema._engine.session._first_step()
    trained(torch.ones(4, next(trained.parameters()).shape[-1] if stages else 32)).sum().backward()
    optimizer.step()
    parameters = list(trained.parameters())
    found = [parameter.grad for parameter in parameters if parameter.grad is not None]
    found += [value for state in optimizer.state.values() for value in state.values() if value.dim()]
    all_found = torch.tensor(sum(map(bytes_here, found)) + 2 * max(map(bytes_here, parameters)))
    distributed.all_reduce(all_found)
    assert made.sure == all_found.item() // distributed.get_world_size(), (made, all_found)
distributed.destroy_process_group()
"""


@pytest.mark.long
@pytest.mark.parametrize("kind", ["fully_shard", "flat", "stages"])
def test_what_all_processes_of_a_model_need_is_added_up(daemon: DaemonProcess, kind: str) -> None:
    """The daemon takes all of them to need the same, and so each says the average."""
    ranks = pytest.importorskip("ranks")
    pytest.importorskip("torch.distributed.checkpoint")
    ranks.run_ranks(daemon, ["-c", SHARDED, kind])

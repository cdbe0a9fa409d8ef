"""The trainer's processor time in the calls that visit every tensor, against an EMA in the process. The tensors are tiny."""

import copy
import gc
import time
from collections.abc import Callable

import emad.torch
import torch
from stand import Daemon, Goal, Row, compared, rounds


def milliseconds(call: Callable[[], object]) -> float:
    gc.collect()  # so that no call pays for the garbage of the one before
    began = time.process_time()
    call()
    return (time.process_time() - began) * 1e3


def rows_of(daemon: Daemon, count: int, round_count: int) -> list[Row]:
    model = torch.nn.Sequential(
        *(torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(10))) for _ in range(count // 20))
    )
    shadow, found = copy.deepcopy(model), []

    def swap() -> None:
        with ema.average_parameters(model):
            pass

    def swap_in_process() -> None:
        raw = [parameter.data.clone() for parameter in model.parameters()]
        for values in (shadow.parameters(), raw):
            for parameter, value in zip(model.parameters(), values):
                parameter.data.copy_(value.data)

    with emad.torch.ModelEMA(model, name=f"tensors-{count}", client=daemon.client) as ema:
        ema.update(model)
        state = ema.state_dict()
        for name, *calls in (
            (
                "state_dict()",
                ema.state_dict,
                lambda: {key: value.clone() for key, value in shadow.state_dict().items()},
            ),
            ("average_parameters()", swap, swap_in_process),
            ("load_state_dict()", lambda: ema.load_state_dict(state), lambda: shadow.load_state_dict(state["ema"])),
        ):
            here, there = zip(*(list(map(milliseconds, calls)) for _ in rounds(round_count, 30)))
            found.append(
                compared("tensors", f"{name}, {count:,} tensors", "ms", here, "in process", there, Goal(most=3))
            )
    return found


def rows(quick: bool) -> list[Row]:
    with Daemon() as daemon:
        return [row for size in (((40, 1),) if quick else ((2000, 7), (20_000, 3))) for row in rows_of(daemon, *size)]

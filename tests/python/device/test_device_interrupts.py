"""Ctrl-C at every line that runs only for a model on an accelerator, as ema/test_interrupts.py does for the other lines."""

import weakref

import pytest
from conftest import SWEEPS_WHOLE, sampled

pytest.importorskip("torch")

from devices import DEVICE, device  # noqa: F401
from test_interrupts import Sweep, daemon, tried  # noqa: F401
from test_two_of_anything import check_fence_at_each_line

pytestmark = [
    pytest.mark.sweep,
    pytest.mark.usefixtures("device"),
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]

CALLS = (
    "update",
    "update-at-once",
    "first-update",
    "optimizer-step",
    "average_parameters",
    "copy_to",
    "read",
    "state_dict",
    "load_state_dict",
    "constructor",
    "close",
)
# With a full copy on the device, and with the weights passing through a smaller buffer.
CASES = [(call, buffer) for buffer in ("auto", 64) for call in CALLS]


def is_of_a_device(route):
    return route[0][0].startswith("_device/") or route[0][0] in ("_push/stages.py", "_ema/pusher.py")


@pytest.mark.parametrize(
    "cases",
    [pytest.param([case], id=f"{case[0]}-{case[1]}") for case in CASES]
    if SWEEPS_WHOLE
    else [pytest.param(CASES, id="some")],
)
@pytest.mark.long
def test_a_call_may_be_interrupted_at_any_line_of_a_device(client, name, tmp_path, tried, cases):  # noqa: F811
    for index, (call, buffer) in enumerate(sampled(cases, 2)):
        sweep = Sweep(
            "ModelEMA", call, client, f"{name}-{index}", tmp_path, place=DEVICE, device_buffer=buffer, every=1
        )
        sweep.check(filter(is_of_a_device, sweep.places), tried)


@pytest.mark.long
@pytest.mark.parametrize("buffer", ["auto", 64])
def test_a_swap_in_another_thread_may_come_at_any_line_of_a_device(client, name, monkeypatch, buffer):
    # A tracer, unlike a signal, can raise between a `with` block and its lock's release. The sweep leaves such locks.
    monkeypatch.setattr("emad._push.fences._copiers", weakref.WeakValueDictionary())
    check_fence_at_each_line(client, name, place=DEVICE, device_buffer=buffer)

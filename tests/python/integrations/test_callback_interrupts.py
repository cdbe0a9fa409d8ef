"""Ctrl-C at every line of both callbacks: the model has the raw weights of a step, the EMA is that of a step, and training continues.

The lines of the classes that they call are swept in ema/test_interrupts.py.
"""

import contextlib
import signal

import emad
import pytest
import torch
from conftest import restart_hang_timer, sampled
from peers import library
from test_callbacks_zoo import ROWS, SCHEDULE, Module, Net, sgd
from test_interrupts import tracing

pl, transformers = library("lightning_package").pl, library("transformers")

STEPS = 3
FILES = ("lightning.py", "transformers.py", "_ema/callbacks.py", "_models/validation.py", "_adapters/for_callbacks.py")

pytestmark = pytest.mark.filterwarnings("ignore")


def with_lightning(net, folder, **options):
    callbacks = [
        library("emad.lightning").EMACallback(schedule=SCHEDULE, **options),
        pl.callbacks.ModelCheckpoint(folder),
    ]
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    trainer = pl.Trainer(max_steps=STEPS, val_check_interval=2, accelerator="cpu", callbacks=callbacks, **quiet)
    module = Module(net, sgd)

    def fit():
        trainer.fit(module, *(torch.utils.data.DataLoader(ROWS, size) for size in (4, 16)))
        trainer.fit_loop.epoch_loop.max_steps += 1

    return fit, callbacks[0]


def with_trainer(net, folder, **options):
    arguments = transformers.TrainingArguments(
        str(folder), max_steps=STEPS, per_device_train_batch_size=4, per_device_eval_batch_size=16, eval_strategy="steps", eval_steps=2,
        save_steps=2, use_cpu=True, report_to=[], disable_tqdm=True, logging_strategy="no", lr_scheduler_type="constant",
    )  # fmt: skip
    rows = [{"x": row, "labels": row} for row in ROWS]
    trainer = transformers.Trainer(
        net, arguments, train_dataset=rows, eval_dataset=rows, optimizers=(sgd(net.parameters()), None)
    )
    callback = library("emad.transformers").EMACallback(trainer, schedule=SCHEDULE, **options)
    trainer.add_callback(callback)
    return trainer.train, callback


def values(net):
    return [parameter.tolist() for parameter in net.parameters()]


@pytest.mark.parametrize("count", [6, pytest.param(10_000, marks=pytest.mark.long)], ids=["some", "all"])
@pytest.mark.parametrize("make", [with_lightning, with_trainer])
def test_ctrl_c_at_any_line_leaves_raw_weights_and_an_ema(client, name, tmp_path, request, make, count):
    handler = signal.getsignal(signal.SIGINT)
    request.addfinalizer(
        lambda: signal.signal(signal.SIGINT, handler)
    )  # Lightning ignores the signal after the first one
    net = Net("batch-norm")
    raw = [values(net)]
    net.register_forward_pre_hook(
        lambda *_: raw.append(values(net)) if net.training and values(net) != raw[-1] else None
    )
    train, _ = make(net, tmp_path / "whole", name=f"{name}/whole", client=client, profiles={"raw": "raw"})
    with tracing() as seen:
        train()
    with client.view(f"{name}/whole", "raw") as view:
        raw.append([view[key].tolist() for key in keys_of(view, net)])
    emas = [raw[0]]
    for weights in raw[1:]:
        emas.append(
            [torch.tensor(ema).lerp(torch.tensor(weight), 0.5).tolist() for ema, weight in zip(emas[-1], weights)]
        )
    assert len(raw) == STEPS + 1 and values(net) == emas[-1]

    def check(index, place):
        net = Net("batch-norm")
        train, callback = make(
            net, tmp_path / str(index), name=f"{name}/{index}", client=client, profiles={"raw": "raw"}
        )
        with (
            pytest.raises((KeyboardInterrupt, SystemExit)) as held,
            tracing(place),
        ):  # a notebook holds the frames of the traceback too
            train()
        assert values(net) in [*raw, emas[-1]], "the model has mixed weights"
        with contextlib.suppress(emad.NoModelError, emad.NoVersionError), client.view(f"{name}/{index}", "ema") as view:
            assert [view[key].tolist() for key in keys_of(view, net)] == emas[view.step], "the EMA is of no step"
        train()
        del held
        with client.view(f"{name}/{index}", "ema") as view:
            assert [view[key].tolist() for key in keys_of(view, net)] == values(net), (
                "the next training has not ended with its EMA"
            )
            assert view.step >= STEPS - 1, "the next training has lost the EMA"
        assert callback.ema is None
        client.remove(f"{name}/{index}")

    failures = []
    for index, place in enumerate(
        sampled(sorted(place for place in seen if place[0] in FILES and place[2] == 1), count)
    ):
        restart_hang_timer()
        try:
            check(index, place)
        except (Exception, pytest.fail.Exception) as error:  # noqa: BLE001  # a sweep takes minutes, so it reports all places
            failures.append(f"{place}: {error!r:.200}")
    assert not failures, "\n".join(failures)


def keys_of(view, net):
    prefix = "net." if "net.validations" in view.state_dict() else ""
    return [prefix + key for key, _ in net.named_parameters()]

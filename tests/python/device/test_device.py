"""Weights on an accelerator: no host that waits, and no snapshot that is of two steps."""

import contextlib
import gc
import os
import signal
import subprocess
import sys
import threading
import time
import warnings
from pathlib import Path

import pytest
from conftest import WAIT_SECONDS, in_time
from ports import free_port
from test_network import running

torch = pytest.importorskip("torch")

import devices
import emad.torch
from devices import (
    DEVICE,
    Training,
    differences,
    load_zeros,
    not_real,
    simulated_only,
    snapshots_of,
    wrong_tensors,
)
from emad._device.accelerator import (
    current_stream,
    new_stream,
    page_lock,
    page_unlock,
    using,
)
from emad._device.filling import Filling

client, device = devices.client, devices.device


def step_again(training):
    training.step()


def write_behind_pytorch(training):
    for parameter in training.model.parameters():
        parameter.data.mul_(3)


@pytest.mark.parametrize(
    "spoil",
    [step_again, *(pytest.param(spoil, marks=pytest.mark.long) for spoil in (load_zeros, write_behind_pytorch))],
)
@pytest.mark.parametrize("knows_optimizer", [True, False])
def test_the_host_never_waits_and_weights_may_change_at_once(device, client, name, knows_optimizer, spoil):
    training = Training()
    training.step()
    with snapshots_of(training, client, name, optimizer=training.optimizer if knows_optimizer else None) as ema:
        for _ in range(3):
            with device.downloads_held(), device.host_never_waits():  # the copy to the host is late
                with device.operators_held():  # and the optimizer's step as well
                    training.step()
                    wanted = training.state()
                    ema.update(training.model)
                spoil(training)
            assert wrong_tensors(ema, wanted) == []


BYTES = 4 * (16 * 32 + 32 + 4 * 32 + 32 * 4 + 4) + 8  # how large the model is


@simulated_only
@pytest.mark.parametrize(("free_bytes", "used"), [(BYTES * 8, BYTES), (BYTES * 8 - 1, BYTES - 1)])
def test_a_full_copy_takes_an_eighth_of_the_free_memory_at_most(device, client, name, free_bytes, used):
    with device.free_memory(free_bytes), snapshots_of(Training(), client, name) as ema:
        assert f" {used} bytes" in ema.report.splitlines()[-1]


# All weights; too few for the largest tensor; for some of the buffers; none.
@pytest.mark.parametrize("device_buffer", [BYTES, 900, 300, 0])
@pytest.mark.parametrize("knows_optimizer", [True, False])
def test_little_device_memory_is_enough(device, client, name, device_buffer, knows_optimizer):
    training = Training()
    training.step()
    optimizer = training.optimizer if knows_optimizer else None
    with snapshots_of(training, client, name, optimizer=optimizer, device_buffer=device_buffer) as ema:
        assert f" {device_buffer} bytes" in ema.report.splitlines()[-1]
        for _ in range(3):
            with device.downloads_held(), device.host_never_waits():
                with device.operators_held():
                    training.step()
                    wanted = training.state()
                    ema.update(training.model)
                training.step()
            assert wrong_tensors(ema, wanted) == []


@pytest.mark.parametrize("device_buffer", ["auto", 900, 0])
@pytest.mark.parametrize("spoil", [load_zeros, write_behind_pytorch])
def test_without_the_promise_any_write_may_follow_an_update(device, client, name, device_buffer, spoil):
    training = Training()
    options = {"optimizer": training.optimizer, "non_blocking": False, "device_buffer": device_buffer}
    with snapshots_of(training, client, name, **options) as ema:
        for _ in range(3):
            with device.downloads_held(), device.host_never_waits():
                training.step()
                wanted = training.state()
                ema.update(training.model)
                spoil(training)
            assert wrong_tensors(ema, wanted) == []


@not_real
def test_what_is_changed_too_early_is_left_out(device, client, name):
    """Without room for a copy on the device the weights must stay until the optimizer's next step."""
    training = Training()
    with snapshots_of(training, client, name, optimizer=training.optimizer, device_buffer=600) as ema:
        wanted = training.state()
        training.optimizer.step()  # changes nothing without gradients, but tells emad of a step
        with device.downloads_held():
            ema.update(training.model)
            load_zeros(training)
        with pytest.warns(RuntimeWarning, match="changed before they had been copied"):
            assert wrong_tensors(ema, wanted) == []  # the newest snapshot is that of the start
        for _ in range(2):  # from now on the device waits
            training.step()
            wanted = training.state()
            with device.downloads_held():
                ema.update(training.model)
                load_zeros(training)
            assert wrong_tensors(ema, wanted) == []


def locked_by_others(device):
    """How many pieces of memory other tests keep page-locked."""
    gc.collect()
    return device.page_lock_count()


@pytest.mark.long
@not_real
def test_the_device_copies_into_the_stages_while_the_host_runs_ahead(device, client, name):
    before = locked_by_others(device)
    training = Training()
    with snapshots_of(training, client, name) as ema:
        ema.update(training.model)
        ema.flush(WAIT_SECONDS)
        device.counts()
        with device.downloads_held():
            for _ in range(2):  # one for each stage
                training.step()
                ema.update(training.model)
            wanted = training.state()
        assert wrong_tensors(ema, wanted) == []
        assert device.counts().free_copies == 2
        assert device.page_lock_count() == before + 2
    assert locked_by_others(device) == before


@not_real
def test_whoever_skips_never_waits(device, client, name):
    training = Training()
    with snapshots_of(training, client, name, policy="skip") as ema:
        for _ in range(2):
            states = []
            with device.downloads_held():
                for _ in range(4):
                    training.step()
                    ema.update(training.model)
                    states.append(training.state())
            assert wrong_tensors(ema, states[1]) == []  # there were stages for two


def test_an_average_may_be_let_go_of_by_the_thread_that_pushes(device, client, name, monkeypatch):
    """The garbage collector runs in any thread, and the thread that pushes must not wait for itself."""
    is_dropped, wait = threading.Event(), Filling._wait

    def collect_and_wait(filling, snapshot):
        is_dropped.wait(WAIT_SECONDS)
        gc.collect()
        wait(filling, snapshot)

    monkeypatch.setattr(Filling, "_wait", collect_and_wait)
    training = Training()
    training.ema = snapshots_of(training, client, name)
    training.ema.training = training
    training.ema.update(training.model)
    del training
    is_dropped.set()
    with client.view(name, min_step=1, timeout=WAIT_SECONDS) as view:
        assert view.step == 1


@pytest.mark.long
def test_a_training_that_always_waits_for_a_stage_loses_no_update(device, client, name):
    model = torch.nn.Linear(256, 256).to(DEVICE)
    with emad.torch.ModelEMA(model, name=name, client=client, every=1) as ema:
        for _ in range(300):
            ema.update(model)
    assert (client.show(name)["step"], client.show(name)["lost"]) == (300, 0)


def test_a_stopped_daemon_costs_a_device_one_wait(device, own_daemon, name):
    model, steps, timeout = torch.nn.Linear(4, 4).to(DEVICE), 1000, 1
    with in_time(lambda: emad.torch.ModelEMA(model, name=name, url=own_daemon.url, timeout=timeout, every=1)) as ema:
        own_daemon.signal(signal.SIGSTOP)
        began = time.monotonic()
        with warnings.catch_warnings(record=True) as told:
            warnings.simplefilter("always")
            for _ in range(steps):
                ema.update(model)
        assert time.monotonic() - began < steps * timeout / 10 and len(told) == 1
        own_daemon.signal(signal.SIGCONT)
        with emad.Client(own_daemon.url) as client:
            while client.show(name)["step"] <= steps:
                ema.update(model)


@not_real
def test_training_survives_the_daemon(device, own_daemon, name):
    """The memory that a device copies to stays there while the daemon comes and goes."""
    before = locked_by_others(device)
    training = Training()

    def train(ema):
        training.step()
        ema.update(training.model)

    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client, snapshots_of(training, client, name) as ema:
        train(ema)
        ema.flush(WAIT_SECONDS)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            with device.downloads_held():
                train(ema)
                own_daemon.kill()
            for _ in range(5):
                train(ema)
            own_daemon.start(state="")
            deadline = time.monotonic() + WAIT_SECONDS
            while ema._engine.session.trainer.info().restart_count == 0 and time.monotonic() < deadline:
                train(ema)
            ema.flush(WAIT_SECONDS)
        gone, back = [str(warning.message) for warning in caught]
        assert "training continues" in gone
        assert "had lost" in back
        train(ema)
        assert wrong_tensors(ema, training.state()) == []
    assert locked_by_others(device) == before


@not_real
def test_without_page_locks_there_is_pinned_memory(device, client, name, caplog):
    training = Training()
    with device.page_locks_refused(), snapshots_of(training, client, name) as ema:
        for _ in range(3):
            training.step()
            device.counts()
            ema.update(training.model)
            assert device.counts().host_waits == 0
            assert wrong_tensors(ema, training.state()) == []
    assert [record.getMessage() for record in caplog.records if "cannot pin" in record.getMessage()] == [
        (
            f"'{name}': {DEVICE} cannot pin shared memory, so each update copies the weights twice. "
            "Updates are slower, but the EMA is the same; no action is needed"
        )
    ]


@not_real
def test_refused_page_locks_leave_no_error_behind(device):
    memory = torch.zeros(4096, dtype=torch.uint8)
    place = torch.device(DEVICE)
    with device.page_locks_refused():
        assert not page_lock(place, memory.data_ptr(), memory.nbytes)
    page_unlock(place, memory.data_ptr())  # this memory is not locked
    assert torch.ones(2).to(place).sum().item() == 2


def test_a_daemon_on_another_host_gets_the_weights_of_a_device(device, tmp_path, name):
    port = free_port()
    training = Training()
    with (
        running(tmp_path / "run", f"[network]\nlisten=tcp://127.0.0.1:{port}\nanonymous=push\n"),
        emad.Client(f"tcp://127.0.0.1:{port}") as client,
        snapshots_of(training, client, name) as ema,
    ):
        training.step()
        wanted = training.state()
        ema.update(training.model)
        load_zeros(training)
        assert wrong_tensors(ema, wanted) == []


@not_real
def test_weights_lie_on_several_devices_and_move(device, client, name):
    training = Training("cpu")
    with snapshots_of(training, client, name) as ema:
        for places in (("cpu", "cpu"), (f"{DEVICE}:0", f"{DEVICE}:1"), ("cpu", f"{DEVICE}:0"), ("cpu", "cpu")):
            training.model[0].to(places[0])
            training.model[3].to(places[1])
            ema.update(training.model)
            wanted = training.state()
            load_zeros(training)
            assert wrong_tensors(ema, wanted) == [], places
            training.model.load_state_dict(wanted)


def test_shadow_params_are_where_the_parameters_are(device, client, name):
    training = Training()
    with emad.torch.ExponentialMovingAverage(training.model.parameters(), 0.5, name=name, client=client) as ema:
        assert {shadow.device for shadow in ema.shadow_params} == {torch.device(DEVICE, 0)}
        ema.to("cpu")
        assert {shadow.device for shadow in ema.shadow_params} == {torch.device("cpu")}


@not_real
def test_a_stream_is_used_with_its_device(device):
    second = torch.device(DEVICE, 1)
    for stream in (current_stream(second), new_stream(second)):
        with using(stream):
            assert torch.accelerator.current_device_index() == 1
            assert torch.accelerator.current_stream().stream_id == stream.stream_id
        assert torch.accelerator.current_device_index() == 0


@pytest.mark.parametrize("is_refused", [False, True])
@simulated_only
def test_only_the_device_of_the_weights_is_used(device, client, name, is_refused):
    """CUDA takes hundreds of MiB on each device that a thread calls it for. The thread's current device is the other one."""
    training = Training("simulated:1")
    gc.collect()
    emad._device.accelerator._has_streams.cache_clear()
    device.touched_devices()
    with (
        device.page_locks_refused() if is_refused else contextlib.nullcontext(),
        snapshots_of(training, client, name, optimizer=training.optimizer, device_buffer=900) as ema,
    ):
        training.optimizer.step()
        ema.update(training.model)
        with ema.average_parameters(training.model):
            pass
        ema.load_state_dict(ema.state_dict())
    assert device.touched_devices() == {1}


@not_real
def test_a_model_may_move_while_it_is_copied(device, client, name):
    """While the device copies, PyTorch gives the memory that it reads to nobody else."""
    training = Training()
    with emad.torch.ModelEMA(training.model, schedule="constant:decay=0.5", name=name, client=client) as ema:
        start = {key: parameter.detach().cpu() for key, parameter in training.model.named_parameters()}
        training.step()
        with device.downloads_held():
            ema.update(training.model)
            training.model.to(f"{DEVICE}:1")
            ema.update(training.model)
            overwriting = [torch.ones(size, device=f"{DEVICE}:0") for size in (BYTES // 4, BYTES // 4, 512, 128, 32, 4)]
        ema.flush(WAIT_SECONDS)
        with client.view(name) as view:
            for key, parameter in training.model.named_parameters():
                wanted = start[key] / 4 + parameter.detach().cpu() * 3 / 4
                assert torch.allclose(view.tensor(key), wanted, atol=1e-6), key
        del overwriting


def test_tensors_of_another_shape_are_refused_and_of_another_dtype_converted(device, client, name):
    training = Training()
    with snapshots_of(training, client, name) as ema:
        training.model[3].weight = torch.nn.Parameter(torch.zeros(4, 31).to(DEVICE))
        with pytest.raises(emad.ManifestError, match=r"'3.weight' .* \[4, 31\]"):
            ema.update(training.model)
        training = Training()
        ema.update(training.model)
        training.model.half()
        for _ in range(2):
            ema.update(training.model)
            wanted = training.state()
            for key, value in wanted.items():
                assert value.dtype in (torch.float16, torch.int64)
                wanted[key] = value.to(torch.float32 if value.is_floating_point() else torch.int64)
            assert wrong_tensors(ema, wanted) == []


def test_snapshots_weigh_what_the_update_said(device, client, name):
    training, total, mean = Training(), 0.0, 0.0
    with emad.torch.ModelEMA(
        training.model, schedule="power:gamma=0", name=name, client=client, optimizer=training.optimizer
    ) as ema:
        for weight in (0.25, 1e-3, 0.5):
            training.step()
            ema.update(training.model, weight=weight)
            total += weight
            mean = mean + (training.state()["0.weight"].cpu().double() - mean) * weight / total
        ema.flush(WAIT_SECONDS)
        with client.view(name) as view:
            torch.testing.assert_close(view.tensor("0.weight").double(), mean, rtol=0, atol=1e-6)


def test_masters_are_averaged_in_the_place_of_parameters(device, client, name):
    """With decay 0.5 an average of bfloat16 values could not be that of their float32 masters."""
    training = Training()
    model = training.model.to(torch.bfloat16)
    masters = {key: parameter.detach().float() + 1e-4 for key, parameter in model.named_parameters()}
    with emad.torch.ModelEMA(
        model, schedule="constant:decay=0.5;copy=*running*", weights=lambda: masters, name=name, client=client, every=2
    ) as ema:
        start = {key: master.cpu() for key, master in masters.items()}
        for _ in range(4):
            masters = {key: master + 1 for key, master in masters.items()}  # new tensors at each update
            ema.update(model)
        ema.flush(WAIT_SECONDS)
        with client.view(name) as view:
            for key, value in start.items():
                # Updates 2 and 4 stand for two calls each: (s / 4 + (s + 2) * 3 / 4) / 4 + (s + 4) * 3 / 4
                assert view.tensor(key).dtype == torch.float32
                assert torch.allclose(view.tensor(key), value + 3.375, atol=1e-5), key
        with ema.average_parameters(model):
            assert model[0].weight.dtype == torch.bfloat16
    with pytest.raises(emad.ManifestError, match="'9.weight', which is not a tensor of the model"):
        emad.torch.ModelEMA(model, weights={"9.weight": masters["0.weight"]}, client=client)


@pytest.mark.parametrize("piece_bytes", [256 << 20, 600])  # all at once, or the largest tensor in four pieces
@simulated_only
def test_averages_come_back_by_few_copies(device, client, name, piece_bytes, monkeypatch):
    monkeypatch.setattr(emad._device.pieces, "PIECE_BYTES", piece_bytes)
    training = Training()
    with emad.torch.ModelEMA(training.model, decay=0.9, name=name, client=client) as ema:
        training.step()
        ema.update(training.model)
        own = training.state()
        with client.view(name, timeout=WAIT_SECONDS, min_step=1) as view:
            average = {key: tensor.clone() for key, tensor in view.state_dict().items()}
            device.counts()
            there = view.state_dict(device=DEVICE)
            assert device.counts().jobs < (10 if piece_bytes > BYTES else 30)
        assert differences(there, average) == []
        with ema.average_parameters(training.model):
            assert differences(training.state(), average) == []
        assert differences(training.state(), own) == []
        assert differences(ema.ema.state_dict(), average) == []


@simulated_only
def test_beginning_a_copy_takes_the_same_few_calls_for_any_model(device, client, name):
    """A job is one thing that the host asks the device for."""
    jobs = []
    for layer_count in (2, 200):
        model = torch.nn.ModuleList(torch.nn.Linear(2, 2) for _ in range(layer_count)).to(DEVICE)
        with emad.torch.ModelEMA(model, name=f"{name}-{layer_count}", client=client) as ema:
            ema.update(model)
            ema.flush(WAIT_SECONDS)
            device.counts()
            ema.update(model)
            jobs.append(device.counts().jobs)
    assert jobs[0] == jobs[1] < 10


def test_parameters_on_a_device_are_averaged_as_torch_ema_does(device, client, name):
    training = Training()
    parameters = list(training.model.parameters())
    shadows = [parameter.detach().clone() for parameter in parameters]
    with emad.torch.ExponentialMovingAverage(
        parameters, decay=0.5, use_num_updates=False, name=name, client=client
    ) as ema:
        for _ in range(3):
            training.step()
            ema.update()
            shadows = [(shadow + parameter.detach()) / 2 for shadow, parameter in zip(shadows, parameters)]
        with ema.average_parameters():
            assert all(torch.allclose(one.cpu(), other.cpu()) for one, other in zip(parameters, shadows))


def test_a_loaded_state_goes_on_from_the_device(device, client, name):
    training = Training()
    with emad.torch.ModelEMA(training.model, schedule="constant:decay=0.5", name=name, client=client) as ema:
        training.step()
        ema.update(training.model)
        state = ema.state_dict()
        training.step()
        ema.update(training.model)
        ema.load_state_dict(state)
        training.step()
        ema.update(training.model)
        average = ema.ema.state_dict()
        for key, parameter in training.model.named_parameters():
            wanted = (state["ema"][key] + parameter.detach().cpu()) / 2
            assert torch.allclose(average[key].cpu(), wanted, atol=1e-6), key
        assert ema.updates == 2


@pytest.mark.long
@not_real
def test_the_last_update_arrives_when_the_process_ends(run_python, device, client, name):
    program = """
import sys
import devices
device = devices.load()
import torch
import emad.torch
model = torch.nn.Linear(3, 3).to(devices.DEVICE)
ema = emad.torch.ModelEMA(model, schedule="constant:decay=0", name=sys.argv[1])
with torch.no_grad():
    model.weight.fill_(5)
with device.downloads_held():
    ema.update(model)
"""
    done = run_python(program, name)
    assert (done.returncode, done.stderr) == (0, "")
    with client.view(name, min_step=1, timeout=WAIT_SECONDS) as view:
        assert view["weight"].tolist() == [[5.0] * 3] * 3


@simulated_only
def test_ctrl_c_at_the_end_gives_up_a_copy_and_ends_its_thread(run_python, device, name):
    program = """
import atexit, pathlib, sys
def end():
    threads = [path.read_text().strip() for path in pathlib.Path("/proc/self/task").glob("*/comm")]
    print("still running" if "emad-pusher" in threads else "ended")
    simulated_device._end(torch, device.library)
atexit.register(end)  # the first one, which is called last
import simulated_device
device = simulated_device.load()
atexit.unregister(simulated_device._end)
import torch
import emad.torch
model = torch.nn.Linear(3, 3).to("simulated")
ema = emad.torch.ModelEMA(model, schedule="constant:decay=0", name=sys.argv[1])
device.library.simulated_downloads_hold(True)
ema.update(model)
def interrupted():
    del ema._engine.pusher._device.drain
    raise KeyboardInterrupt
ema._engine.pusher._device.drain = interrupted
"""
    done = run_python(program, name)
    assert (done.returncode, done.stdout) == (0, "ended\n")
    assert len(done.stderr.splitlines()) == 1  # the total of lost updates


@pytest.mark.long
@devices.emulated_only
@pytest.mark.parametrize("chosen", [["--emas", "emad"], ["LoRA-1B"]], ids=["each training", "each EMA"])
def test_the_measurement_for_gpus_writes_its_tables(device, tmp_path, chosen):
    bench, page = Path(__file__).parents[2] / "bench", tmp_path / "RESULTS.md"
    page.write_text(before := (bench / "RESULTS.md").read_text())
    # tests/setup.sh keeps these libraries apart, because Transformers changes where it finds torchvision.
    environment = os.environ | {"PYTHONPATH": str(Path(sys.prefix, "bench"))}
    command = [sys.executable, bench / "measure_gpu.py", "--tiny", "--write", page, *chosen]
    done = subprocess.run(command, check=False, capture_output=True, text=True, env=environment)
    assert done.returncode == 0, done.stderr
    assert "left out" not in done.stdout
    rows = [line for line in done.stdout.splitlines() if "`item()`" in line]
    assert (len(rows), rows[0].count("|")) == ((7, 6) if "--emas" in chosen else (1, 10))
    head, tail = before.partition("<!-- gpu: begin -->\n")[0], before.partition("<!-- gpu: end -->\n")[2]
    assert page.read_text() == f"{head}<!-- gpu: begin -->\n{done.stdout}<!-- gpu: end -->\n{tail}"


def test_what_a_process_holds_of_a_sharded_model_is_averaged_from_the_device(device, client, name, one_process):
    model = torch.nn.Linear(7, 5, bias=False)
    own = torch.arange(35.0).to(DEVICE)
    model.weight.ds_shape, model.weight.ds_tensor = model.weight.shape, own  # as ZeRO-3 leaves them
    model.weight.data = torch.empty(0)
    with emad.torch.ModelEMA(model, schedule="constant:decay=0.5", name=name, client=client) as ema:
        own += 2
        ema.update(model)
        with ema.average_parameters(model):
            assert torch.equal(own.cpu(), torch.arange(35.0) + 1)
        assert torch.equal(own.cpu(), torch.arange(35.0) + 2)
        with client.view(name) as view:
            assert torch.equal(view.tensor("weight"), (torch.arange(35.0) + 1).view(5, 7))


@pytest.mark.parametrize("kind", [emad.torch.AveragedModel, emad.torch.ModelEmaV3])
def test_an_averaged_model_is_where_it_was_asked_for(device, client, name, kind):
    for place in (None, "cpu", DEVICE):
        training = Training()
        with kind(training.model, device=place, name=f"{name}/{place}", client=client) as averaged:
            training.step()
            averaged.update_parameters(training.model)
            found = dict(averaged.module.named_parameters())
            assert {tensor.device.type for tensor in found.values()} == {torch.device(place or DEVICE).type}
            assert differences(found, dict(training.model.named_parameters())) == []

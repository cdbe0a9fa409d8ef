"""What each public call takes of the device's memory and of pinned memory, as PyTorch's allocators count it.

Most tests scale the model and emad's limits down alike. Only CUDA has reserved memory, and counts pinned memory.
"""

import contextlib
import gc
import warnings

import pytest

torch = pytest.importorskip("torch")

import devices
import emad.torch
from devices import DEVICE, KIND, cuda_only, emulated_only
from emad._adapters.for_callbacks import CallbackEMA
from emad._device import model as choices
from emad._device import pieces
from pages import examples, missing_output
from test_zoo import CASES

client, device = devices.client, devices.device
each_class = pytest.mark.parametrize("case", CASES.values(), ids=CASES)

MIB = 1 << 20
# For this model: a buffer of one piece, and two more during a call. A copy of its largest tensor alone is more.
ALLOCATED_MAX = 97
RESERVED_MAX = 128 + 64  # what gpu.md promises


@pytest.fixture
def unit(monkeypatch):
    """The bytes that stand for one MiB."""
    for module, limit in ((pieces, "PIECE_BYTES"), (choices, "_FULL_BYTES_MAX"), (choices, "_PASSING_BYTES")):
        monkeypatch.setattr(module, limit, getattr(module, limit) // 128)
    monkeypatch.setattr("emad._ema.stepper._BATCH_VALUES", (1 << 22) // 128)
    return MIB // 128


def awkward_model(unit, place=DEVICE):
    """Has 230 units in large tensors: one with gaps between its elements, a transposed one, channels_last, and bfloat16."""
    model = torch.nn.ParameterList([
        torch.ones(100, unit // 2, device=place)[:, ::2],
        torch.ones(unit // 4, 40, device=place).t(),
        torch.ones(unit // 64, 10, 8, 8, device=place).to(memory_format=torch.channels_last),
        torch.ones(25 * unit, device=place, dtype=torch.bfloat16),
        torch.ones(3, device=place),
    ])  # fmt: skip
    model.register_buffer("count", torch.zeros((), dtype=torch.int64, device=place))
    return model, torch.optim.SGD(model.parameters(), lr=0.1)


def each_call(case, ema, model, optimizer, directory):
    """Makes the calls of a class that need no averaged module, and yields the name of each when it has returned."""
    state = ema.state_dict()
    yield "state_dict() as a template"
    for _ in range(2):
        optimizer.step()
        case.update(ema, model, None)
        ema.flush()
    yield "update()"
    state = ema.state_dict()
    yield "state_dict()"
    ema.load_state_dict(state)
    yield "load_state_dict()"
    case.update(ema, model, None)
    ema.save(directory / "ema.safetensors")
    yield "save()"
    ema.score(loss=1.0)
    ema.new_scores()
    yield "score()"
    if case.swapped is not None:
        with case.swapped(ema, model):
            pass
        yield "average_parameters()"
    if hasattr(ema, "store"):
        ema.store(model.parameters())
        ema.to(next(model.parameters()).device)
        ema.load_state_dict(ema.state_dict())
        yield "store() and to()"
        ema.restore(model.parameters())
        yield "restore()"
    case.copy_to(ema, model)
    yield "copy_to()"
    if case.name == "ModelEmaV3":
        ema.set(model)
        yield "set()"
    if isinstance(ema, torch.nn.Module):
        outer = torch.nn.ModuleDict({"ema": ema}).to(next(model.parameters()).device).eval()
        outer.load_state_dict(outer.state_dict())
        yield "to(), eval() and the state of a module around it"


class Usage:
    """Bytes that have been taken since this was made. No garbage is collected meanwhile, so that freeing must not depend on that."""

    def __init__(self, device):
        self._device = device

    def __enter__(self):
        gc.collect()
        gc.disable()
        if DEVICE == "cuda":
            torch.accelerator.empty_cache()
            getattr(torch.accelerator, "empty_host_cache", lambda: None)()
        self._before = self._absolute("current")
        torch.accelerator.reset_peak_memory_stats()
        return self

    def __exit__(self, *_):
        gc.enable()

    def now(self):
        return {kind: count - self._before[kind] for kind, count in self._absolute("current").items()}

    def peak(self):
        """Of the device's memory, since the last call."""
        found = {kind: count - self._before[kind] for kind, count in self._absolute("peak").items()}
        torch.accelerator.reset_peak_memory_stats()
        return found

    def _absolute(self, which):
        torch.accelerator.synchronize()
        stats = torch.accelerator.memory_stats()
        found = {kind: stats.get(f"{kind}_bytes.all.{which}", 0) for kind in ("allocated", "reserved")}
        if DEVICE == "cuda" and hasattr(torch.accelerator, "empty_host_cache"):
            found["pinned"] = torch.cuda.host_memory_stats().get("allocated_bytes.current", 0)  # with what is cached
        if KIND != "cuda":
            found["page locks"] = self._device.page_lock_count()
        return found


def averaging(case, model, optimizer, **options):
    return case.make(getattr(emad.torch, case.name), model, optimizer=optimizer, non_blocking=True, **options)


@contextlib.contextmanager
def page_locks(device, are_refused):
    if are_refused and KIND == "cuda":
        pytest.skip("a real GPU cannot be made to refuse")
    with device.page_locks_refused() if are_refused else contextlib.nullcontext():
        yield


def check_each_call(device, case, unit, directory, **options):
    """Returns the most pinned memory that PyTorch had after a call."""
    model, optimizer = awkward_model(unit)
    pinned = 0
    with Usage(device) as usage:
        with averaging(case, model, optimizer, **options) as ema:
            for call in each_call(case, ema, model, optimizer, directory):
                peak = usage.peak()
                assert peak["allocated"] <= ALLOCATED_MAX * unit, call
                assert peak["reserved"] <= RESERVED_MAX * MIB, call
                pinned = max(pinned, peak.get("pinned", 0))
        assert usage.peak()["allocated"] <= ALLOCATED_MAX * unit, "close()"
        del ema  # a module's own counters
        assert not any(usage.now().values()), usage.now()
    return pinned


@each_class
def test_no_call_takes_a_copy_of_the_weights(device, client, name, tmp_path, unit, case):
    check_each_call(device, case, unit, tmp_path, name=name, client=client)


@cuda_only
@pytest.mark.long
@pytest.mark.parametrize(("kind", "is_refused"), [*((kind, False) for kind in CASES), ("ModelEMA", True)])
def test_the_documented_limits_hold_at_their_real_size(device, own_daemon, name, tmp_path, kind, is_refused):
    with page_locks(device, is_refused):
        pinned = check_each_call(device, CASES[kind], MIB, tmp_path, name=name, url=own_daemon.url)
    # item() takes a few bytes, and PyTorch rounds each of two stages up to a power of two.
    assert pinned < (65 + 2 * 256 * is_refused) * MIB


@cuda_only
@pytest.mark.long
def test_the_guide_s_script_prints_what_the_guide_shows(device, own_daemon, tmp_path, monkeypatch, capsys):
    section = "client/docs/gpu.md", "## Keep the EMA off the GPU"
    ((_, script),) = examples(*section)
    monkeypatch.setenv("EMAD_SOCKET", own_daemon.url)
    monkeypatch.chdir(tmp_path)
    with Usage(device):
        exec(script, {})  # noqa: S102
    printed = capsys.readouterr().out
    assert missing_output(*section, printed) == [], printed


@pytest.mark.long
@each_class
@pytest.mark.parametrize("is_refused", [False, True])
def test_nothing_grows_in_twenty_rounds(device, client, name, tmp_path, unit, case, is_refused):
    model, optimizer = awkward_model(unit)
    with (
        page_locks(device, is_refused),
        Usage(device) as usage,
        averaging(case, model, optimizer, name=name, client=client) as ema,
    ):
        rounds = [[usage.now() for _ in each_call(case, ema, model, optimizer, tmp_path)] for _ in range(20)]
    for kind in rounds[0][0]:
        early, late = (max(found[kind] for calls in some for found in calls) for some in (rounds[:3], rounds[3:]))
        # PyTorch pins a second piece if the device has not come to the end of the first one's use, which may happen in any round.
        assert late <= early + (pieces.PIECE_BYTES if kind == "pinned" else 0), kind


def test_a_resume_by_name_and_a_callback_s_checkpoint_take_no_copy(device, client, name, unit):
    model, optimizer = awkward_model(unit)
    options = {"name": name, "client": client, "optimizer": optimizer, "profiles": {"slow": "constant:decay=0.99"}}
    options["non_blocking"] = True
    with Usage(device) as usage:
        for count in (1, 2):
            with CallbackEMA(model, **options) as ema:
                optimizer.load_state_dict(optimizer.state_dict())
                optimizer.step()
                ema.update(model)
                ema.resume(ema.state_dict()["ema"], ema.updates, ema.extras(True, with_values=True))
                assert ema.updates == count
        assert usage.peak()["allocated"] <= ALLOCATED_MAX * unit
        assert not any(usage.now().values())


def test_a_trainer_and_a_view_take_pieces_and_close_frees_the_pinned_memory(device, client, name, unit):
    model, _ = awkward_model(unit)
    tensors = model.state_dict()
    with Usage(device) as usage:
        with client.trainer(name, tensors) as trainer:
            trainer.push(1, tensors, wait=True)
            trainer.seed("ema", tensors, updates=1)
        assert usage.now().get("pinned", 0) == usage.now().get("page locks", 0) == 0
        with client.view(name) as view:
            view.load_into(model)
        assert usage.peak()["allocated"] <= 64 * unit


@pytest.mark.parametrize("kind", ["AveragedModel", "ModelEmaV3"])
def test_a_module_that_is_asked_for_on_the_cpu_never_visits_the_device(device, client, name, unit, kind):
    model, optimizer = awkward_model(unit)
    options = {"optimizer": optimizer, "non_blocking": True, "name": name, "client": client}
    with Usage(device) as usage, getattr(emad.torch, kind)(model, device="cpu", **options) as ema:
        optimizer.step()
        ema.update_parameters(model)
        assert ema.module[0].device.type == "cpu"
        assert usage.peak()["allocated"] <= ALLOCATED_MAX * unit


@each_class
def test_the_averaged_module_takes_one_copy(device, client, name, unit, case):
    model, optimizer = awkward_model(unit)
    with Usage(device) as usage, averaging(case, model, optimizer, name=name, client=client) as ema:
        for _ in range(2):
            optimizer.step()
            case.update(ema, model, None)
            tensors = list(case.module(ema, model).parameters() if case.has_buffers else ema.shadow_params)
        assert {tensor.device for tensor in tensors} == {model[0].device}
        copy = sum(tensor.untyped_storage().nbytes() for tensor in tensors)
        assert usage.peak()["allocated"] <= copy + ALLOCATED_MAX * unit


@cuda_only
def test_memory_that_the_allocator_has_cached_counts_as_free(device, client, name, monkeypatch):
    model = torch.nn.Linear(1024, 1024).to(DEVICE)
    torch.empty(64 * MIB, dtype=torch.uint8, device=DEVICE)  # as the activations of a step leave it
    monkeypatch.setattr(torch.cuda, "mem_get_info", lambda _: (MIB, 1 << 34))
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        assert "to buffer all the weights" in ema.report


@contextlib.contextmanager
def memory_limited(spare_bytes):
    """PyTorch's allocator may take only so much more than it has."""
    gc.collect()
    torch.cuda.empty_cache()
    total = torch.cuda.mem_get_info()[1]
    torch.cuda.set_per_process_memory_fraction((torch.cuda.memory_reserved() + spare_bytes) / total)
    try:
        yield
    finally:
        torch.cuda.set_per_process_memory_fraction(1.0)


@cuda_only
@pytest.mark.parametrize("growth", ["activations", "some state", "all memory"])
def test_a_job_that_grows_after_its_first_update_gets_all_memory(device, client, name, growth):
    """Activations are freed before each update. What the job keeps leaves room for a smaller buffer, or for none."""
    model = torch.nn.ParameterList(torch.zeros(MIB // 4, device=DEVICE) for _ in range(48))
    optimizer, spare = torch.optim.SGD(model.parameters(), 0.1), 100 * MIB
    grown = {"activations": 94, "some state": 64, "all memory": 94}[growth] * MIB
    options = {"schedule": "constant:decay=0.5", "optimizer": optimizer, "name": name, "client": client}
    with memory_limited(spare), emad.torch.ModelEMA(model, **options) as ema:
        wanted, held = 0.0, None
        for step in range(1, 21):
            if step == 2:
                assert "all the weights" in ema.report
            if step > 1 and held is None:
                held = torch.empty(grown, dtype=torch.uint8, device=DEVICE)
                held = None if growth == "activations" else held
            for parameter in model:
                parameter.data.fill_(step)
            ema.update(model)
            wanted = (wanted + step) / 2
        assert "all the weights" not in ema.report
        assert all(value.eq(wanted).all() for value in ema.state_dict()["ema"].values())


def use_the_second_device(directory):
    from pathlib import Path

    device = devices.load()
    warnings.simplefilter("error", emad.EmadWarning)
    for number, case in enumerate(CASES.values()):
        model, optimizer = awkward_model(1024, "cuda:1")
        with page_locks(device, number % 2), averaging(case, model, optimizer, device_buffer=number * 50000) as ema:
            for call in each_call(case, ema, model, optimizer, Path(directory)):
                assert device.contexts() == {1}, (case.name, call)
            case.module(ema, model)
    del ema
    gc.collect()
    assert device.contexts() == {1}


@emulated_only
def test_no_device_but_the_model_s_gets_a_context(run_python, tmp_path):
    """A context takes hundreds of MiB. The thread's current device is the first one, as in a script without set_device()."""
    done = run_python(
        "import sys, test_device_memory; test_device_memory.use_the_second_device(sys.argv[1])", str(tmp_path)
    )
    assert done.returncode == 0, done.stderr


FORKING = """
import contextlib, os, sys, torch, devices, emad.torch
device = devices.load()
model = torch.nn.Linear(4, 4).cuda()
with device.page_locks_refused() if sys.argv[1] == "True" else contextlib.nullcontext():
    ema = emad.torch.ModelEMA(model)
    ema.update(model)
    ema.flush()
if os.fork() == 0:
    sys.exit()
assert os.wait()[1] == 0
ema.update(model)
ema.flush()
"""


@emulated_only
@pytest.mark.parametrize("is_refused", [False, True])
def test_a_forked_child_ends_without_calling_cuda(run_python, is_refused):
    done = run_python(FORKING, str(is_refused))
    assert done.returncode == 0 and "CUDA" not in done.stderr, done.stderr

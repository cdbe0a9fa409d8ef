"""Ctrl-C at every line of every public call of every class.

Afterwards the EMA and the raw weights are those of a run without the call, or of one with all of it, and training continues as in that
run. `make check` takes a sample of the lines.

The calls run some 4,000 lines, most of them in code that they share. The whole sweep interrupts a line once for each `route_to()` it.
"""

import _thread
import contextlib
import copy
import ctypes
import functools
import gc
import itertools
import operator
import os
import random
import subprocess
import sys
import tempfile
import warnings
from collections import Counter

import emad
import emad.torch
import pytest
import torch
from conftest import SWEEPS_WHOLE, DaemonProcess, sampled
from ema_classes import KINDS, Training, own_function, plain
from emad._library import progress_callback
from emad._push.writes import Writes

PACKAGE = os.path.dirname(emad.__file__)
# These own an EMA's state, so that it matters in the middle of which change a line of theirs runs.
OWNERS = {f"_ema/{part}.py" for part in ("engine", "pusher", "session", "shadow")}
OWNERS |= {f"_ema/resume/{part}.py" for part in ("names", "opener", "owner", "resumer")}
SLOW = {"slow": "constant:decay=0.95"}

pytestmark = [pytest.mark.sweep, pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")]


@contextlib.contextmanager
def tracing(place=None):
    """Raises KeyboardInterrupt at a place: a file, a line and how often that has run.

    Without a place it yields all places that are reached, each with the package's lines on the stack, the innermost first.
    """
    times, stacks, traced = Counter(), {}, f"{PACKAGE}/{place[0] if place else ''}"

    def on_line(frame, event, _):
        if event == "line":
            line = line_of(frame)
            times[line] += 1
            if place is None:
                stacks[(*line, times[line])] = stack_of(frame)
            elif (*line, times[line]) == place:
                raise KeyboardInterrupt(place)
        return on_line

    before = sys.gettrace()
    gc.disable()  # the garbage of earlier trials is not of this call
    sys.settrace(lambda frame, *_: on_line if frame.f_code.co_filename.startswith(traced) else None)
    try:
        yield stacks
    finally:
        sys.settrace(before)
        gc.enable()


def isolated(call):
    """An exception from a tracer at the end of an except block leaves sys.exc_info() set for good. A generator has its own."""
    next(call() for _ in range(1))


def line_of(frame):
    return frame.f_code.co_filename[len(PACKAGE) + 1 :], frame.f_lineno


def stack_of(frame):
    stack = []
    while frame is not None:
        if frame.f_code.co_filename.startswith(PACKAGE):
            stack.append(line_of(frame))
        frame = frame.f_back
    return tuple(stack)


def route_to(stack, case):
    """A line of a class counts in each call, one of the OWNERS with all of them that led to it, and any other with its caller."""
    file = stack[0][0]
    if file.startswith("_adapters/"):
        return stack[0], case
    return tuple(line for line in stack if line[0] in OWNERS) if file in OWNERS else stack[:2]


def lot(thing, count):
    """A number below count that is the same in every process."""
    return random.Random(repr(thing)).randrange(count)


# Each of these gets a Training after three updates, prepares what it needs, and returns the call.


def stepped(training):
    training.step()
    return training.update


def optimizer_step(training):
    training.backward()
    return training.optimizer.step


def read_again(training):
    training.shown()
    training.train(1)
    return training.shown


def update_after_writing(training):
    with torch.no_grad():
        training.kind.shown(training.ema)[0].fill_(2)
    return stepped(training)


def load(training):
    state = training.saved()
    training.train(2).shown()
    return lambda: training.ema.load_state_dict(state)


def load_other(training):
    with (other := Training(training.kind_name, 1, **{**training.options, "name": None, "optimizer": None})).ema:
        state = other.train(5).saved()
    return lambda: training.ema.load_state_dict(state)


def restarted(training):
    """The constructor has found the run of an earlier job under its name."""
    training.ema.close()
    training.ema = training.make()
    training.optimizer.load_state_dict(training.optimizer.state_dict())
    return training


def resume(training):
    state = training.saved()
    restarted(training.train(1))
    return lambda: training.ema.load_state_dict(state)


def validate_resumed(training):
    """A job that reads a loaded state gives up its registration until its first update."""
    resume(training)()
    return training.shown


def start_anew(training):
    training.ema.close()
    training.step()
    training.optimizer.state.clear()
    training.ema = training.make()
    return stepped(training)


def construct(training):
    """A notebook's cell is run again, and the variable keeps the first EMA."""
    return lambda: training.kept.append(training.make())


def displaced(training):
    training.kept.append(training.make())
    return stepped(training)


def swap(training):
    def call():
        with training.ema.average_parameters(
            *[training.model][: isinstance(training.ema, (emad.torch.ModelEMA, emad.torch.AveragedModel))]
        ):
            pass

    return call


def assigning(name, value):
    return lambda training: lambda: setattr(training.ema, name, value(training) if callable(value) else value)


def update_after(change):
    return lambda training: (change(training), stepped(training))[1]


def calling(name, arguments=lambda training: (), **options):
    return lambda training: lambda: getattr(training.ema, name)(*arguments(training), **options)


def restore(training):
    training.ema.store(training.model.parameters())
    training.ema.copy_to(training.model.parameters())
    return lambda: training.ema.restore(training.model.parameters())


def model_of(training):
    return (training.model,)


def parameters_of(training):
    return (training.model.parameters(),)


def other_module(training):
    return copy.deepcopy(training.model)


def other_tensors(training):
    return [torch.ones_like(parameter) for parameter in training.model.parameters()]


COMMON = {
    "update": stepped,
    "update-at-once": (stepped, {"gives_optimizer": False}),
    "first-update": (stepped, {"updates_before": 0}),
    "update-resumes": lambda training: stepped(restarted(training)),
    "read-of-a-loaded-state": validate_resumed,
    "update-after-that-read": update_after(lambda training: validate_resumed(training)()),
    "update-starts-anew": start_anew,
    "update-displaced": displaced,
    "update-after-writing": update_after_writing,
    "optimizer-step": optimizer_step,
    "first-optimizer-step": lambda training: optimizer_step(restarted(training)),
    "constructor": construct,
    "first-read": lambda training: training.shown,
    "read": read_again,
    "state_dict": (lambda training: training.ema.state_dict, {"profiles": SLOW}),
    "load_state_dict": (load, {"profiles": SLOW}),
    "load_state_dict-of-another-run": load_other,
    "load_state_dict-resumes": resume,
    "fence": calling("fence"),
    "flush": calling("flush"),
    "save": calling("save", lambda training: [training.directory / "ema.safetensors"]),
    "score": calling("score", loss=1.0),
    "new_scores": calling("new_scores"),
    "report": lambda training: lambda: (training.ema.report, training.ema.every, repr(training.ema)),
    "close": calling("close"),
}
OF_MODULES = {"average_parameters": swap, "copy_to": calling("copy_to", model_of)}
OF_LISTS = {
    "copy_to": calling("copy_to", parameters_of),
    "store": calling("store", parameters_of),
    "restore": restore,
    "shadow_params=": assigning("shadow_params", other_tensors),
    "to": calling("to", dtype=torch.float32),
}
OWN = {
    "ModelEMA": {
        **OF_MODULES,
        "updates=": assigning("updates", 10),
        "ema=": assigning("ema", other_module),
        "update_attr": calling("update_attr", model_of),
        "update-weighted": lambda training: (
            training.step(),
            lambda: training.ema.update(training.model, loss=1.0, weight=0.5),
        )[1],
        "update-every-second": (stepped, {"every": 2}),
    },
    "AveragedModel": {
        **OF_MODULES,
        "module=": assigning("module", other_module),
        "forward": lambda training: (
            training.ema.eval(),
            training.train(1),
            lambda: training.ema(torch.ones(2, 3).to(training.place)),
        )[2],
        "deepcopy": lambda training: lambda: copy.deepcopy(training.ema),
        "update-after-n_averaged": update_after(lambda training: training.ema.n_averaged.fill_(1)),
        "update-by-own-function": (stepped, {"avg_fn": own_function}),
    },
    "ModelEmaV3": {**OF_MODULES, "set": calling("set", model_of)},
    "ExponentialMovingAverage": {**OF_LISTS, "average_parameters": swap, "num_updates=": assigning("num_updates", 10)},
    "EMAModel": {
        **OF_LISTS,
        "optimization_step=": assigning("optimization_step", 10),
        "step-registers": (stepped, {"gives_optimizer": False, "updates_before": 0}),
        "step-after-decay": update_after(lambda training: setattr(training.ema, "min_decay", 0.7)),
        "step-after-freezing": update_after(lambda training: training.model[1].requires_grad_(False)),
    },
    "EMA": {
        "average_parameters": swap,
        "ema_model=": assigning("ema_model", other_module),
        "copy_params_from_ema_to_model": calling("copy_params_from_ema_to_model"),
        "copy_params_from_model_to_ema": calling("copy_params_from_model_to_ema"),
        "update_model_with_ema": calling("update_model_with_ema", decay=0.5),
        "update-moves-the-model": (stepped, {"update_model_with_ema_every": 3, "update_model_with_ema_beta": 0.5}),
        "update-with-names": (stepped, {"ignore_names": {"0.bias"}, "param_or_buffer_names_no_ema": {"1.bias"}}),
        "update-after-step": update_after(lambda training: training.ema.step.fill_(10)),
        "update-after-is_frozen": update_after(lambda training: setattr(training.ema, "is_frozen", True)),
        "eval": calling("eval"),
    },
}
# Mixed, because a shared line is interrupted in the first call that comes to it.
CASES = sorted(((kind, call) for kind in KINDS for call in {**COMMON, **OWN[kind]}), key=lambda case: lot(case, 1000))


class Sweep:
    """One call of one class."""

    def __init__(self, kind, call, client, name, directory, **options):
        found = {**COMMON, **OWN[kind]}[call]
        self._prepare, own = found if isinstance(found, tuple) else (found, {})
        self._options = {**own, **options}
        self._kind, self._call, self._client, self._directory = kind, call, client, directory
        self._names = (f"{name.replace('=', '')}/{number}/net" for number in itertools.count())
        self._outcomes = self.run(is_called=False), self.run()
        passes = {}
        for place, stack in self._stacks.items():
            passes.setdefault(route_to(stack, (kind, call)), []).append(place)
        # Of a loop, some lines are interrupted in its first round and some in its last.
        self.places = {route: places[-lot((route, "round"), 2)] for route, places in passes.items()}

    def run(self, place=None, is_called=True):
        """Returns what can be seen right after the call, and two steps later. Looking may repair things, so half of the runs do not."""
        options = {"client": self._client, "name": next(self._names), **self._options}
        count = options.pop("updates_before", 3)
        with warnings.catch_warnings(record=True) as heard:
            warnings.simplefilter("always")
            # The EMA that displaces another one gets no update, and says so whenever it is collected.
            warnings.filterwarnings("ignore", ".* was never updated")
            training = Training(self._kind, **options).train(count)
            training.kind_name, training.directory, training.kept = self._kind, self._directory, []
            call = self._prepare(training)
            try:
                with tracing(place) as self._stacks:
                    if is_called:
                        isolated(call)
            except KeyboardInterrupt as interrupt:
                training.kept.append(interrupt)  # a notebook keeps the traceback, and all that it refers to
            try:
                seen = self._observe(training, looks=place is None or sum(place[1:]) % 2)
            finally:
                torch.set_grad_enabled(True)
                for one in (training.ema, *training.kept):
                    getattr(one, "close", int)()
                with contextlib.suppress(emad.NoModelError):
                    self._client.remove(options["name"])
        told = [
            str(one.message)
            for one in heard
            if issubclass(one.category, emad.EmadWarning) and "continues as" not in str(one.message)
        ]
        return {**seen, "warnings": told}

    def _observe(self, training, looks):
        seen = {"has gradients": torch.is_grad_enabled(), "raw weights": plain(training.model.state_dict())}
        if self._call == "close":
            restarted(training)
        elif looks and self._call not in ("constructor", "update-displaced"):
            seen["state"] = plain(training.ema.state_dict())
        training.train(2)
        return {
            **seen,
            "later": (plain(training.ema.state_dict()), training.shown(), plain(training.model.state_dict())),
        }

    def fault_at(self, place):
        try:
            seen = self.run(place)
        except KeyboardInterrupt as interrupt:
            if interrupt.args != (place,):
                raise
            return f"{place}: the interrupt is raised by a later call"
        except Exception as error:  # noqa: BLE001
            return f"{place}: {type(error).__name__}: {error}"
        differences = [[key for key in seen if seen[key] != outcome[key]] for outcome in self._outcomes]
        return (
            f"{place}: other than before in {differences[0]}, than after in {differences[1]} {seen['warnings']}"
            if all(differences)
            else None
        )

    def check(self, routes, tried):
        """Interrupts the call on these routes, unless an earlier call was."""
        assert self.places
        routes = sampled([route for route in routes if route not in tried], 5)
        tried.update(routes)
        faults = [fault for route in routes if (fault := self.fault_at(self.places[route]))]
        assert not faults, f"{self._kind}, {self._call}:\n" + "\n".join(faults)


@pytest.fixture(scope="module")
def daemon(tmp_path_factory):
    """Its state is in memory, or the trials would mostly wait for the disk."""
    process = DaemonProcess(tmp_path_factory.mktemp("emad"))
    with tempfile.TemporaryDirectory(dir="/dev/shm") as state:
        process.start(state)
        yield process
        assert process.stop() == 0, process.log()


@pytest.fixture(scope="module")
def tried():
    gc.freeze()  # the trials make much garbage, and each collection would walk all of PyTorch
    yield set()
    gc.unfreeze()


@pytest.mark.parametrize(
    "cases",
    [pytest.param([case], id="-".join(case)) for case in CASES] if SWEEPS_WHOLE else [pytest.param(CASES, id="some")],
)
@pytest.mark.parametrize("half", [0, 1], ids=["half0", "half1"])
def test_a_call_may_be_interrupted_at_any_line(client, name, tmp_path, tried, cases, half):
    for index, (kind, call) in enumerate(sampled(cases, 4)):
        sweep = Sweep(kind, call, client, f"{name}-{index}", tmp_path)
        sweep.check([route for route in sweep.places if lot(route, 2) == half], tried)


@pytest.mark.parametrize(
    "layout", [torch.Tensor.contiguous, torch.Tensor.t, torch.Tensor.numpy], ids=["dense", "transposed", "array"]
)
def test_a_push_that_is_repeated_after_ctrl_c_has_the_new_values(client, name, layout):
    """The tensors are others each time, so the addresses that the library got before are wrong."""
    steps, earlier = itertools.count(1), []
    with client.trainer(
        name, {"a": torch.zeros(2, 2), "b": torch.zeros(2, 2)}, profiles={"ema": "constant:decay=0"}
    ) as trainer:

        def push(place):
            trainer.push(next(steps), {key: torch.zeros(2, 2) for key in "ab"}, wait=True)
            tensors = {key: layout(torch.rand(2, 2)) for key in "ab"}
            earlier.append(tensors)  # so that no address is used twice
            with contextlib.suppress(KeyboardInterrupt), tracing(place) as stacks:
                isolated(lambda: trainer.push(next(steps), tensors, wait=True))
            for tensor in tensors.values():
                tensor += 1
            trainer.push(next(steps), tensors, wait=True)
            with client.view(name) as view:
                assert {key: view[key].tolist() for key in tensors} == {
                    key: tensor.tolist() for key, tensor in tensors.items()
                }, place
            return stacks

        places = [place for place in push(None) if place[0] in ("_push/reading.py", "_tensors.py")]
        assert places
        for place in places:
            push(place)


def in_new_process(test):
    """An audit hook in Python, such as filelock's, would get a pending signal before ctypes calls the function."""

    @functools.wraps(test)
    def run():
        program = f"import sys; sys.path = {sys.path!r}; import {__name__} as it; it.{test.__name__}.__wrapped__()"
        subprocess.run([sys.executable, "-c", program], check=True)

    return run


@in_new_process
def test_ctrl_c_during_a_wait_outlives_the_library_s_callback():
    """The signal is pending when the library calls Python, as after a wait in C."""
    writes = Writes()
    calls = [_thread.interrupt_main, functools.partial(writes.callback, None)]
    assert list(map(operator.methodcaller("__call__"), calls)) == [None, 0]
    with pytest.raises(KeyboardInterrupt):
        writes.raise_interrupt()


@in_new_process
def test_ctrl_c_while_the_library_writes_a_file_stops_that():
    raised = []
    report = functools.partial(progress_callback(None, raised), None, 0, 1)
    assert list(map(operator.methodcaller("__call__"), [report, _thread.interrupt_main, report])) == [0, None, 1]
    assert list(map(type, raised)) == [KeyboardInterrupt]


def test_ctrl_c_never_leaves_the_library_a_freed_callback(client):
    """The library would call it with the next progress report, as for a close() on a slow disk."""
    library = emad._library.load()

    def installed():
        address = library.emad_on_work(None)
        library.emad_on_work(address)
        return address

    with tracing() as stacks:
        client.list()
    places = [place for place in stacks if place[0] == "_base/waiting.py"]
    assert places
    for place in places:
        with contextlib.suppress(KeyboardInterrupt), tracing(place):
            isolated(client.list)
        assert installed() in (None, ctypes.cast(emad._base.waiting._thread.callback, ctypes.c_void_p).value), place
        client.list()
        assert installed() is None, place

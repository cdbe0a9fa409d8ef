"""Random scripts see the same with a class of emad.torch as with its original, bit for bit.

`make check` plays a sample, and `make check-faults` all of them. A script that fails is shortened, and printed.
"""

import contextlib
import copy
import gc
import io
import itertools
import math
import random
import warnings
from typing import NamedTuple

import emad.torch
import peers
import pytest
import torch
from conftest import sampled
from diffusers_formula import diffusers_or_formula
from ema_classes import plain
from emad._ema.resume import names
from test_interrupts import daemon  # noqa: F401
from torch.optim import swa_utils

pytestmark = [
    pytest.mark.sweep,
]

SCRIPTS_PER_CLASS = 400
LOSSES = itertools.count()


class YoloEMA:
    """The arithmetic of YOLOv5's class, which is no package."""

    def __init__(self, model, decay, tau):
        self.ema, self.updates = copy.deepcopy(model).eval().requires_grad_(False), 0
        self.decay = lambda count: decay * (1 - math.exp(-count / tau))

    def update(self, model):
        self.updates += 1
        decay, weights = self.decay(self.updates), model.state_dict()
        for key, value in self.ema.state_dict().items():
            if value.is_floating_point():
                value.mul_(decay).add_((1 - decay) * weights[key])


class OfModule:
    """How a script uses a class. The methods work for the original too."""

    def __init__(self, original, attribute, method, counter=None, **arguments):
        self.original, self.attribute, self.method = original, attribute, method
        self.counter, self.arguments = counter, arguments

    def make(self, kind, model, **options):
        return kind(model, **self.arguments, **options)

    def update(self, ema, model):
        getattr(ema, self.method)(model)

    def parameters(self, ema):
        return list(getattr(ema, self.attribute).parameters())

    def tensors(self, ema):
        return floats_of(getattr(ema, self.attribute))

    def save(self, ema):
        return ema.state_dict()

    def load(self, ema, state):
        ema.load_state_dict(state)

    def swapped(self, ema, model):
        return ema.average_parameters(model)


class Yolo(OfModule):
    def save(self, ema):
        return {"ema": ema.ema.state_dict(), "updates": ema.updates}

    def load(self, ema, state):
        ema.ema.load_state_dict(state["ema"])
        ema.updates = state["updates"]


class EmaPytorch(OfModule):
    def update(self, ema, model):
        ema.update()

    def swapped(self, ema, model):
        return ema.average_parameters()


class OfList(OfModule):
    def make(self, kind, model, **options):
        return super().make(kind, model.parameters(), **options)

    def update(self, ema, model):
        super().update(ema, model.parameters())

    def parameters(self, ema):
        return ema.shadow_params

    tensors = parameters

    @contextlib.contextmanager
    def swapped(self, ema, model):
        ema.store(model.parameters())
        ema.copy_to(model.parameters())
        yield
        ema.restore(model.parameters())


CLASSES = {
    "ModelEMA": Yolo(lambda: YoloEMA, "ema", "update", "updates", decay=0.9, tau=5),
    "AveragedModel": OfModule(
        lambda: swa_utils.AveragedModel, "module", "update_parameters", "n_averaged", use_buffers=True
    ),
    "ModelEmaV3": OfModule(peers.timm_class, "module", "update", decay=0.8),
    "EMA": EmaPytorch(
        peers.ema_pytorch_class, "ema_model", "update", "step",
        beta=0.9, update_after_step=2, update_every=2, include_online_model=False,
    ),
    "ExponentialMovingAverage": OfList(peers.torch_ema_class, None, "update", "num_updates", decay=0.9),
    "EMAModel": OfList(diffusers_or_formula, None, "step", "optimization_step", decay=0.9),
}  # fmt: skip


def floats_of(module):
    return [value for value in module.state_dict().values() if value.is_floating_point()]


def through_a_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


class Job:
    """Plays a script. Each public method is an action, which takes a random number and returns what it has seen."""

    def __init__(self, script, options, first_seed=0):
        """options: None for the original, or else a function from the optimizer to the options of emad's class."""
        self._use, self._script, self._options = CLASSES[script.class_name], script, options
        self._data, self._seeds, self._checkpoints = torch.Generator().manual_seed(1), itertools.count(first_seed), []
        self._start()

    def train(self, number):
        for _ in range(1 + number % 4):
            self.step(number)
            with self._for_original():
                self._use.update(self._ema, self._model)
        self._has_dtypes = True

    def step(self, _):
        self._optimizer.zero_grad()
        self._model(self._inputs(torch.randn(5, 4, generator=self._data))).square().mean().backward()
        self._optimizer.step()

    def read(self, _):
        return plain(list(self._use.tensors(self._ema)))

    def count(self, _):
        return self._use.counter and int(getattr(self._ema, self._use.counter))

    def assign(self, number):
        counter = self._use.counter
        if counter == "step":  # help(emad.torch) names what differs before the first update.
            self.train(0)
        if counter in ("n_averaged", "step"):
            getattr(self._ema, counter).fill_((counter == "step") + number % 3)
        elif counter:
            setattr(self._ema, counter, 3 - number % 4)

    def serve(self, number):
        """Trains, and returns what another process reads then: the newest version, or the best one."""
        self.train(number)
        if not self._options:
            return sorted(map(str, plain(list(self._use.tensors(self._ema)))))
        self._ema.score(loss=-next(LOSSES), wait=number % 3 == 0) if number % 2 else self._ema.flush()
        with self._options(None)["client"].view(self._ema.name, best="loss" if number % 2 else None) as view:
            return sorted(str(one.tolist()) for one in view.state_dict().values() if one.is_floating_point())

    def save(self, _):
        states = self._model.state_dict(), self._optimizer.state_dict(), self._use.save(self._ema)
        self._checkpoints.append(through_a_file(states))

    def load(self, number):
        """Loads the three parts of a checkpoint in any order."""
        self._load(number, random.Random(number).sample(range(3), 3))

    def load_part(self, number):
        self._fence()
        self._load(number, [random.Random(number).randrange(3)])

    def restart(self, number):
        if self._checkpoints:
            self.close()
            self._start()
            self.load(number)

    def edit(self, number):
        with torch.no_grad():
            self._use.parameters(self._ema)[0].mul_(0.5)

    def edit_data(self, number):
        """Changes one value, unseen by PyTorch's version counter."""
        tensors = self._use.tensors(self._ema)
        tensors[number % len(tensors)].data.view(-1)[0] += 0.25

    def keep(self, number):
        tensor = self._use.parameters(self._ema)[0]
        self._kept = (tensor, self._use.tensors(self._ema)[0], tensor.data)[number % 3]

    def drop(self, _):
        self._kept = None

    def train_long(self, number):
        """Trains through a comparison of a held module with the daemon."""
        for _ in range(25):
            self.train(2)

    def use_kept(self, number):
        if self._kept is not None and number % 2:
            (self._kept.data if number % 4 == 3 else self._kept.detach())[0, 0] -= 0.5
        return plain(self._kept)

    def clip(self, _):
        self._fence()
        self._model[0].weight.data.clamp_(-0.3, 0.3)

    def cast(self, number):
        if not self._has_dtypes:
            return
        self._fence()
        dtype = (torch.float32, torch.float64, torch.bfloat16)[number % 3]
        self._model.to(dtype)
        for state in self._optimizer.state.values():
            state["momentum_buffer"] = state["momentum_buffer"].to(dtype)

    def swap(self, _):
        with self._use.swapped(self._ema, self._model) if self._options else self._swapped_by_hand():
            seen = self._model.eval()(self._inputs(torch.ones(3, 4))).tolist()
        self._model.train()
        return seen

    def delete_model(self, number):
        """Reads the EMA without its model, and continues with a copy."""
        if self._script.class_name == "EMA":  # which has the model
            return None
        copies = through_a_file((self._model, self._optimizer))
        del self._model, self._optimizer
        gc.collect(0)
        seen = self.read(number)
        self._model, self._optimizer = copies
        return seen

    def weights(self):
        return plain(floats_of(self._model))

    def close(self):
        if self._options:
            self._ema.close()
            names._uses.clear()  # the next start is that of another process

    def _start(self):
        torch.manual_seed(next(self._seeds))
        layers = torch.nn.Linear(4, 6), torch.nn.BatchNorm1d(6), torch.nn.Tanh(), torch.nn.Linear(6, 2)
        self._model, self._kept = torch.nn.Sequential(*layers).to(self._script.place), None
        self._optimizer = torch.optim.SGD(self._model.parameters(), lr=0.1, momentum=0.9)
        # help(emad.torch) names this difference: without an optimizer, EMAModel takes the dtypes of its first step.
        self._has_dtypes = self._script.gives_optimizer or self._script.class_name != "EMAModel"
        kind = getattr(emad.torch, self._script.class_name) if self._options else self._use.original()
        self._ema = self._use.make(kind, self._model, **(self._options(self._optimizer) if self._options else {}))

    def _load(self, number, parts):
        for part in parts if self._checkpoints else ():
            state = copy.deepcopy(self._checkpoints[-1 if number % 2 else number % len(self._checkpoints)][part])
            if part == 2:
                self._kept = self._kept if self._use.attribute else None  # The originals replace their lists.
                with self._for_original():
                    self._use.load(self._ema, state)
            else:
                (self._model, self._optimizer)[part].load_state_dict(state)

    def _fence(self):
        """With non_blocking=True the guide asks for it before writes other than the optimizer's."""
        if self._options and self._script.is_non_blocking:
            self._ema.fence()

    def _inputs(self, values):
        return values.to(self._model[0].weight)

    @contextlib.contextmanager
    def _for_original(self):
        """Most originals refuse a model that has been cast, so they get its values in float32, as the daemon does."""
        tensors = [] if self._options else [*self._model.parameters(), *self._model.buffers()]
        kept = [(one, one.data) for one in tensors if one.is_floating_point()]
        for tensor, values in kept:
            tensor.data = values.float()
        yield
        for tensor, values in kept:
            tensor.data = values

    @contextlib.contextmanager
    def _swapped_by_hand(self):
        before = copy.deepcopy(self._model.state_dict())
        own = floats_of(self._model) if self._use.attribute else self._model.parameters()
        for tensor, value in zip(own, self._use.tensors(self._ema)):
            tensor.data.copy_(value)
        yield
        self._model.load_state_dict(before)


class HeldJob(Job):
    """The EMA and its model are submodules of a parent, and the EMA's name has the run of another training."""

    def __init__(self, script, options):
        if options:
            with contextlib.closing(Job(script, options, first_seed=100)) as earlier:
                earlier.train(3)
        super().__init__(script, options)

    def train(self, number):
        self._give_optimizer()
        super().train(number)
        self._is_own = True

    def read(self, number):
        self._give_optimizer()
        seen = super().read(number), super().count(number)
        return seen if self._is_own else None

    count = read

    def move(self, _):
        self._fence()
        self._parent._apply(torch.clone)  # This is what to() does for another device.

    def cast(self, _):
        self._fence()
        self._parent.double().float()

    def wrap(self, _):
        self._fence()
        torch.nn.parallel.DistributedDataParallel(self._parent)
        gc.collect()  # The wrapper's hooks go with it.
        # A group of one rank has nothing to send, so write as a broadcast does on the others.
        for tensor in *self._parent.parameters(), *self._parent.buffers():
            tensor.detach().copy_(tensor.detach().clone())

    def save(self, _):
        self._give_optimizer()
        states = through_a_file((self._parent.state_dict(), self._optimizer.state_dict()))
        self._checkpoints += [states] * self._is_own

    def load(self, number):
        self._fence()
        for states in self._checkpoints[number % 3 :][:1]:
            for target, state in zip((self._parent, self._optimizer), copy.deepcopy(states)):
                target.load_state_dict(state)
            self._is_own = True

    def _start(self):
        options, self._options = self._options, self._options and (lambda _: options(None))
        super()._start()
        self._options, self._parent = options, torch.nn.ModuleList([self._model, self._ema])
        # help(emad.ResumeWarning) names this difference: without an optimizer, early reads return the stored run.
        self._is_own, self._owes_optimizer = self._script.gives_optimizer, self._script.gives_optimizer and options

    def _give_optimizer(self):
        if self._owes_optimizer:
            self._ema.set_optimizer(self._optimizer)
        self._owes_optimizer = False


HELD_ACTIONS = {"train": 4, "save": 4, "restart": 4, "wrap": 3, "move": 3, "cast": 2, "read": 2, "load": 1}
ACTIONS = {
    "train": 8, "save": 5, "read": 3, "restart": 3, "load": 2, "load_part": 2, "swap": 2, "count": 2, "cast": 1.5,
    "delete_model": 1, "edit": 1, "step": 0.5, "clip": 2, "edit_data": 2, "keep": 3, "use_kept": 4,
    "drop": 2, "train_long": 0.3,
}  # fmt: skip


class Script(NamedTuple):
    class_name: str
    gives_optimizer: bool
    gives_name: bool
    actions: list
    is_held: bool = False
    is_non_blocking: bool = False
    place: str = "cpu"


def script_of(class_name, seed, is_held=False):
    chance = random.Random(f"{class_name} {seed}")
    weights = HELD_ACTIONS if is_held else ACTIONS
    actions = chance.choices(list(weights), list(weights.values()), k=chance.randint(4, 14))
    actions = [(action, chance.randrange(1000)) for action in (*actions, "read", "serve", "read", "count")]
    script = Script(class_name, chance.random() < 0.75, chance.random() < 0.8, actions, is_held)
    for action in chance.sample(["assign", "serve"], 0 if is_held else chance.randrange(3)):
        actions.insert(chance.randrange(len(actions) - 3), (action, chance.randrange(1000)))
    return script._replace(is_non_blocking=script.gives_optimizer and chance.random() < 0.5)


def play(script, options):
    kind = HeldJob if script.is_held else Job
    with torch.random.fork_rng(devices=[]), contextlib.closing(kind(script, options)) as job:
        return [(getattr(job, action)(number), job.weights()) for action, number in script.actions]


def fault_of(script, client, name):
    """How emad's class differs from the original, or else ""."""

    def options(optimizer):
        optimizer = optimizer if script.gives_optimizer else None
        given = {"client": client, "optimizer": optimizer, "name": name if script.gives_name else None}
        given["non_blocking"] = script.is_non_blocking
        return given | {"profiles": {"slow": "swa"}} if len(script.actions) % 3 == 0 else given

    wanted = play(script, None)
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        try:
            found = play(script, options)
        except Exception as error:  # noqa: BLE001
            return f"raises {error!r}"
        finally:
            for row in client.list()["models"]:
                with contextlib.suppress(emad.Error):
                    client.remove(row["model"])
    faults = [f"differs at {action}" for action, one, other in zip(script.actions, found, wanted) if one != other]
    faults += [f"warns {one.message}" for one in heard if one.category is emad.DaemonWarning]
    return faults[0] if faults else ""


def shortened(script, fails):
    """Leaves out each action that the failure does not need."""
    for index in reversed(range(len(script.actions))):
        shorter = script._replace(actions=script.actions[:index] + script.actions[index + 1 :])
        if fails(shorter):
            return shortened(shorter, fails)
    return script


@contextlib.contextmanager
def frozen_heap():
    """The classes that get a list of parameters search the heap for their model, and most of it is PyTorch's own."""
    gc.freeze()
    try:
        yield
    finally:
        gc.unfreeze()


@pytest.mark.parametrize("class_name", CLASSES)
def test_a_random_script_sees_what_it_would_with_the_original(client, class_name, is_held=False):
    run_names = (f"{class_name}/{number}" for number in itertools.count())

    def fault(script):
        return fault_of(script, client, next(run_names))

    scripts = (script_of(class_name, seed, is_held) for seed in sampled(range(SCRIPTS_PER_CLASS), 10))
    CLASSES[class_name].original()
    with frozen_heap():
        failed = [shortened(script, fault) for script in itertools.islice(filter(fault, scripts), 5)]
    assert not failed, "\n".join(f"{script}: {fault(script)}" for script in failed)


@pytest.mark.parametrize("class_name", ["AveragedModel", "ModelEmaV3", "EMA"])
def test_a_random_script_with_a_submodule_sees_what_it_would_with_the_original(client, one_process, class_name):
    test_a_random_script_sees_what_it_would_with_the_original(client, class_name, is_held=True)


@pytest.mark.parametrize(
    ("class_name", "actions"),
    [
        ("ModelEmaV3", "save train restart train read"),
        ("AveragedModel", "train delete_model assign train read"),
        *((name, "assign save restart train read") for name in CLASSES),
        ("ExponentialMovingAverage", "delete_model edit read train read"),
        ("ExponentialMovingAverage", "save delete_model train load train read"),
        ("ExponentialMovingAverage", "edit_data delete_model read train read"),
        ("ExponentialMovingAverage", "delete_model edit_data save restart train read"),
        ("ExponentialMovingAverage", "delete_model assign save restart train read"),
    ],
)
def test_scripts_that_have_failed_agree_with_the_original(client, name, class_name, actions):
    assert not fault_of(Script(class_name, True, True, [(action, 0) for action in actions.split()]), client, name)


@pytest.mark.parametrize("class_name", CLASSES)
@pytest.mark.parametrize("change", ["assign", "load"])
def test_a_write_through_an_alias_survives_after_a_load_or_an_assigned_count(client, name, class_name, change):
    actions = [("keep", 2), ("train", 0), ("save", 0), ("use_kept", 1), (change, 0), ("use_kept", 1), ("read", 0)]
    assert not fault_of(Script(class_name, True, True, [*actions, ("train", 0), ("read", 0)]), client, name)


def test_a_script_that_fails_is_shortened():
    script = Script("ModelEMA", True, True, [(action, 0) for action in ACTIONS])
    shortest = shortened(script, lambda one: {("save", 0), ("edit", 0)} <= set(one.actions))
    assert shortest.actions == [("save", 0), ("edit", 0)]

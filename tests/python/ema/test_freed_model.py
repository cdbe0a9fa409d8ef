"""A script may delete its model and go on using the EMA, as with the originals, which have a copy."""

import copy
import gc
import threading
import warnings
import weakref

import emad
import emad.torch
import pytest
import torch
import torchscript
from ema_classes import KINDS
from emad._ema import module_source
from test_whole_models import CASES, HALF, Merging, Net
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from whole_models import MODULES, Job

pytestmark = pytest.mark.filterwarnings("ignore:emad. ignoring", "error::pytest.PytestUnraisableExceptionWarning")

FREEING = [kind for kind in KINDS if kind != "EMA"]  # the original of that one has the model, too


class Counting(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += self.training
        return super().forward(x)

    def get_extra_state(self):
        return self.calls

    def set_extra_state(self, calls):
        self.calls = calls


class Recurrent(Net):
    """It has its parameters in a list, too."""

    def __init__(self):
        super().__init__()
        self.memory = nn.LSTM(8, 8)

    def forward(self, x):
        return self.memory(super().forward(x))[0]


class Viewing(Net):
    def __init__(self):
        super().__init__(table=torch.arange(16.0).view(2, 8))
        self.row = self.table[1]

    def forward(self, x):
        return super().forward(x) + self.row


MODELS = {
    **{case: values[:3] for case, values in CASES.items()},
    "extra-state": (lambda: Net(Counting(8, 8)), HALF, ()),
    "recurrent": (Recurrent, HALF, ()),
    "view": (Viewing, HALF, ()),
    "merging": (lambda: Net(Merging(8, 8)), HALF, ()),
}


@pytest.fixture
def no_collector():
    torch.optim.SGD(Net().parameters(), 0.1)  # the imports of the first optimizer leave its caller's frame in a cycle
    gc.disable()
    yield
    gc.enable()


def delete_model(job):
    """Returns whether the model and the memory of its averaged parameters are gone."""
    named = (one for one in job.model.named_parameters() if not one[0].startswith((*job.follows, "teacher_model")))
    model, storages = weakref.ref(job.model), [StorageWeakRef(one.untyped_storage()) for _, one in named]
    del job.model, job.optimizer
    return model() is None and all(one.expired() for one in storages)


def delete_optimizer(job):
    del job.optimizer


def check_same(found, wanted):
    if isinstance(wanted, (dict, list)):
        assert len(found) == len(wanted)
        for key in wanted if isinstance(wanted, dict) else range(len(wanted)):
            check_same(found[key], wanted[key])
    else:
        assert torch.equal(found, wanted) if torch.is_tensor(wanted) else found == wanted


def all_cases():
    for row, case in enumerate(MODELS):
        for column, kind in enumerate(FREEING):
            # As with its original, what this class does not average is lost with the model.
            if (kind, case) != ("ExponentialMovingAverage", "dropped-parameters"):
                yield pytest.param(kind, case, marks=[pytest.mark.long] * (row != column), id=f"{kind}-{case}")


@pytest.mark.parametrize("when", ["open", "read", "closed"])
@pytest.mark.parametrize(("kind", "case"), list(all_cases()))
def test_a_deleted_model_is_freed_and_its_ema_stays_whole(client, name, tmp_path, no_collector, kind, case, when):
    job, alive = (Job(kind, *MODELS[case], client=client, name=f"{name}/{one}") for one in ("freed", "alive"))
    for one in (job, alive):
        kept = one.module() if when == "read" else None
        one.train(1, 5)
        if when == "closed":
            one.ema.close()
    assert delete_model(job)

    check_same(job.ema.state_dict(), alive.ema.state_dict())
    for one in (job, alive):
        one.ema.save(tmp_path / f"{id(one)}.pt")
    check_same(*(torch.load(tmp_path / f"{id(one)}.pt", weights_only=False) for one in (job, alive)))
    job.model = copy.deepcopy(alive.model)
    alive.check(job.module())
    if kind in MODULES:
        other = MODELS[case][0]()
        job.ema.copy_to(other)
        alive.check(other)
    job.ema.load_state_dict(copy.deepcopy(alive.ema.state_dict()))
    alive.check(job.module())
    if when != "closed" and kind != "ExponentialMovingAverage":
        job.optimizer = torch.optim.SGD([one for one in job.model.parameters() if one.requires_grad], 0.05)
        alive.train(6, 7).check(job.train(6, 7).module())
    del kept
    job.ema.close(), alive.ema.close()


class Versioned(nn.Linear):
    calls = 0

    def forward(self, x):
        self.calls += self.training
        return super().forward(x)

    def _save_to_state_dict(self, state, prefix, keep_vars):
        super()._save_to_state_dict(state, prefix, keep_vars)
        state[prefix + "calls"] = torch.tensor(self.calls)


def add_hook(model):
    model._register_state_dict_hook(lambda _module, state, *_: state.update(version=torch.tensor(2)))


@pytest.mark.parametrize("kind", ["ModelEMA", "AveragedModel", "ModelEmaV3"])
@pytest.mark.parametrize(
    ("build", "schedule", "change"),
    [
        (lambda: Counting(8, 8), HALF, id),
        (lambda: Versioned(8, 8), HALF, id),
        (lambda: Merging(8, 8), f"{HALF};drop=bias", nn.Module.eval),
        (Net, HALF, add_hook),
    ],
    ids=["extra state", "own state_dict", "merged", "later hook"],
)
def test_what_the_model_itself_keeps_outlives_its_last_reference(client, name, kind, build, schedule, change):
    job = Job(kind, build, schedule, (), client=client, name=name).train(1, 3)
    with job.ema:
        change(job.model)
        wanted, other = copy.deepcopy(job.ema.state_dict()), build()
        job.ema.copy_to(other)
        del job.model, job.optimizer
        gc.collect()
        job.ema.copy_to(after := build())
        check_same(job.ema.state_dict(), wanted)
        check_same(after.state_dict(), other.state_dict())


@pytest.mark.parametrize("kind", ["ModelEMA", "AveragedModel", "ModelEmaV3"])
def test_the_averaged_module_of_a_freed_model_has_its_memory_format(client, name, kind):
    model = nn.Sequential(nn.Conv2d(3, 4, 3)).to(memory_format=torch.channels_last)
    strides = model[0].weight.stride()
    with KINDS[kind].make(model, client=client, name=name) as ema:
        KINDS[kind].update(ema, model)
        del model
        gc.collect()
        assert KINDS[kind].shown(ema)[0].stride() == strides


@pytest.mark.parametrize("kind", ["ModelEMA", "AveragedModel", "ModelEmaV3"])
def test_the_ema_of_a_temporary_model_starts_from_its_weights(client, name, kind):
    model = Net()
    with KINDS[kind].make(copy.deepcopy(model), client=client, name=name) as ema:
        check_same(getattr(ema, MODULES[kind]).state_dict(), model.state_dict())


@pytest.mark.parametrize("kind", ["ModelEMA", "AveragedModel", "ModelEmaV3"])
@pytest.mark.parametrize("dropped", [None, "first.bias", "head.bias"])
def test_a_model_may_be_freed_while_its_weights_are_merged(client, name, no_collector, kind, dropped):
    schedule, follows = (f"{HALF};drop={dropped}", (dropped,)) if dropped else (HALF, ())
    job = Job(kind, lambda: Net(Merging(8, 8)), schedule, follows, client=client, name=name).train(1, 3)
    with job.ema:
        wanted, watched = job.expected(), weakref.ref(job.model.eval().first.weight)
        delete_optimizer(job)
        del job.model
        assert watched() is None
        torch.testing.assert_close(job.module().eval()(job.batch(0)), wanted(job.batch(0)))


def evaluate(client, name, run, is_original, freed):
    """What a job sees that loads a checkpoint, and its warnings. freed: when it deletes its model."""
    trained = Job("ModelEMA", Net, HALF, (), client=client, name=name).train(1, 3)
    with trained.ema:
        checkpoint, model = trained.ema.state_dict(), copy.deepcopy(trained.model)
        trained.train(4, 5)
    if is_original:
        checkpoint["ema"] = {key: value.clone() for key, value in checkpoint["ema"].items()}
    storages = [StorageWeakRef(one.untyped_storage()) for one in model.parameters()]
    given = {"same": name, "new": f"{name}-new", "unnamed": None}[run]
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always", emad.EmadWarning)
        with emad.torch.ModelEMA(model, schedule=HALF, client=client, name=given) as ema:
            model = None if freed == "before the load" else model
            ema.load_state_dict(checkpoint)
            model = None if freed == "after the load" else model
            gc.collect()
            assert all(one.expired() == (freed != "never") for one in storages)
            seen = [ema.state_dict(), copy.deepcopy(ema.ema.state_dict())]
            ema.flush()
            ema.score({"loss": 1.0})
            with client.view(ema.name) as view:
                seen += [view.step, {key: value.clone() for key, value in view.state_dict().items()}]
    return [*seen, [str(one.message).replace(ema.name, "").replace(name, "") for one in heard]]


@pytest.mark.parametrize("is_original", [False, pytest.param(True, marks=pytest.mark.long)], ids=["own", "original"])
@pytest.mark.parametrize("run", ["same", "new", "unnamed"])
def test_a_job_that_only_evaluates_frees_its_model(client, name, no_collector, run, is_original):
    wanted = evaluate(client, f"{name}/kept", run, is_original, "never")
    for number, freed in enumerate(("before the load", "after the load")):
        check_same(evaluate(client, f"{name}/{number}", run, is_original, freed), wanted)


def test_a_tensor_that_a_resume_has_added_outlives_the_model(client, name):
    Job("ModelEMA", Net, HALF, (), client=client, name=name).train(1, 2).ema.close()
    model = Net(nn.Sequential(nn.Linear(8, 8)))
    wanted = model.first[0].weight.detach().clone()
    with emad.torch.ModelEMA(model, schedule=HALF, client=client, name=name, resume="adapt") as ema:
        ema.score({"loss": 1.0})
        del model
        assert torch.equal(ema.ema.first[0].weight, wanted)


@pytest.mark.parametrize("kind", ["ModelEMA", "AveragedModel", "ModelEmaV3"])
def test_each_model_of_one_ema_is_freed(client, name, no_collector, kind):
    job, alive = (Job(kind, Net, HALF, (), client=client, name=f"{name}/{one}") for one in ("freed", "alive"))
    with job.ema, alive.ema:
        for step in (1, 3, 5):
            job.train(step, step + 1), alive.train(step, step + 1)
            assert delete_model(job)
            alive.check(job.module())
            job.model = copy.deepcopy(alive.model)
            job.optimizer = torch.optim.SGD(job.model.parameters(), 0.05)


def test_a_new_container_for_each_update_costs_one_stand_in(client, name, monkeypatch):
    made, make = [], module_source.stand_in_for
    monkeypatch.setattr(module_source, "stand_in_for", lambda *given: made.append(1) or make(*given))
    layers = [nn.Linear(2, 2), nn.Linear(2, 2)]
    with emad.torch.ModelEMA(nn.ModuleList(layers), schedule="constant:decay=0", client=client, name=name) as ema:
        for _ in range(4):
            layers[0].weight.data.add_(1)
            ema.update(nn.ModuleList(layers))
            check_same(ema.ema.state_dict(), nn.ModuleList(layers).state_dict())
    assert len(made) == 1


def test_the_ema_of_a_temporary_container_resumes(client, name):
    def start(name):
        torch.manual_seed(0)
        layers = [nn.Linear(8, 8), nn.BatchNorm1d(8)]
        optimizer = torch.optim.Adam(nn.Sequential(*layers).parameters(), 0.05)
        options = {"schedule": HALF, "optimizer": optimizer, "client": client, "name": name}
        return layers, optimizer, emad.torch.ModelEMA(nn.Sequential(*layers), **options)

    def train(layers, optimizer, ema, steps):
        for step in steps:
            optimizer.zero_grad()
            nn.Sequential(*layers)(Job.batch(step)).sin().mean().backward()
            optimizer.step()
            ema.update(nn.Sequential(*layers))
        with ema:
            return copy.deepcopy([ema.state_dict(), nn.Sequential(*layers).state_dict(), optimizer.state_dict()])

    saved = train(*start(name), range(3))
    layers, optimizer, ema = start(name)
    ema.load_state_dict(saved[0])
    gc.collect()
    nn.Sequential(*layers).load_state_dict(saved[1])
    optimizer.load_state_dict(saved[2])
    check_same(train(layers, optimizer, ema, range(3, 6)), train(*start(f"{name}/uninterrupted"), range(6)))


def test_a_layer_that_the_script_keeps_is_left_alone(client, name):
    job = Job("ModelEMA", Net, HALF, (), client=client, name=name).train(1, 2)
    with job.ema:
        head, before = job.model.head, copy.deepcopy(job.model.head.state_dict())
        del job.model
        job.ema.ema(job.batch(0))
        check_same(head.state_dict(), before)


def in_thread(work):
    thread = threading.Thread(target=work)
    thread.start(), thread.join()


def test_the_weights_of_a_model_that_another_thread_frees_go_with_the_next_collection(client, name, no_collector):
    job = Job("ModelEMA", Net, HALF, (), client=client, name=name).train(1, 2)
    with job.ema:
        wanted, watched = job.expected(), weakref.ref(job.model.head.weight)
        in_thread(lambda: (vars(job).update(model=None, optimizer=None), gc.collect()))
        gc.collect()
        assert watched() is None
        torch.testing.assert_close(job.ema.ema(job.batch(0)), wanted(job.batch(0)))


def test_the_main_thread_frees_a_model_that_another_has_trained(client, name, no_collector):
    job = Job("ModelEMA", Net, HALF, (), client=client, name=name)
    with job.ema:
        in_thread(lambda: job.train(1, 2))
        wanted, watched = job.expected(), weakref.ref(job.model.head.weight)
        delete_optimizer(job)
        del job.model
        assert watched() is None
        torch.testing.assert_close(job.ema.ema(job.batch(0)), wanted(job.batch(0)))


def test_a_collection_that_was_due_leaves_the_next_model_alone(client, name, no_collector):
    job = Job("ModelEMA", Net, HALF, (), client=client, name=name).train(1, 2)
    with job.ema:
        following = copy.deepcopy(job.model)
        in_thread(lambda: vars(job).update(model=following, optimizer=torch.optim.SGD(following.parameters(), 0.05)))
        job.train(3, 3)
        gc.collect()
        assert job.ema._engine.session.source.module is following


class Tapping(Net):
    def __init__(self):
        super().__init__()
        self.norm.register_forward_hook(self.tap)

    def tap(self, _layer, _inputs, output):
        return output * 2


def test_a_model_to_which_a_layer_refers_is_freed_with_its_ema(client, name):
    job = Job("ModelEMA", Tapping, HALF, (), client=client, name=name).train(1, 2)
    with job.ema:
        wanted, watched = job.expected(), weakref.ref(job.model.head.weight)
        del job.model, job.optimizer
        gc.collect()
        torch.testing.assert_close(job.ema.ema(job.batch(0)), wanted(job.batch(0)))
    del job
    gc.collect()
    assert watched() is None


TRACES = {
    "export": lambda module, x: torch.export.export(module, (x,), strict=False).module()(x),
    "trace": lambda module, x: torchscript.trace(module, x, check_trace=False)(x),
    "grad": lambda module, x: torch.func.grad(lambda x: module(x).square().sum() / 2)(x),
    "inference": lambda module, x: torch.inference_mode()(module)(x),
    "compile": lambda module, x: torch.compile(module, backend="eager")(x),
}


class Collecting(nn.Module):
    def forward(self, x):
        gc.collect()
        return x * 1


@pytest.mark.long
@pytest.mark.quick("inference")
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("way", TRACES)
def test_the_model_may_be_collected_while_pytorch_traces_another(client, name, no_collector, way):
    job = Job("ModelEMA", Net, HALF, (), client=client, name=name).train(1, 2)
    with job.ema:
        wanted, x, watched = job.expected(), job.batch(0), weakref.ref(job.model.head.weight)
        job.model.cycle = [job.model]
        del job.model, job.optimizer
        torch.testing.assert_close(TRACES[way](Collecting(), x), x)
        gc.collect()
        assert watched() is None
        job.ema.load_state_dict(job.ema.state_dict())
        torch.testing.assert_close(job.ema.ema(x), wanted(x))


COLLECTING = """
import gc, torch, emad.torch

model = torch.nn.Linear(2, 2)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
for allocations in range(20):
    gc.disable()
    ema = emad.torch.ModelEMA(model, optimizer=optimizer)
    ema.update(model)
    ema.close()  # its hooks are garbage now
    tuples = [tuple(range(size)) for size in range(1, 20) for _ in range(2001)]  # so that no new one is a reused one
    gc.set_threshold(gc.get_count()[0] + allocations, 1000, 1000)
    gc.enable()
    del ema
    gc.collect()
    del tuples
"""


@pytest.mark.long
def test_the_garbage_collector_may_run_while_an_ema_is_freed(run_python):
    done = run_python(COLLECTING)
    assert done.returncode == 0, done.stderr

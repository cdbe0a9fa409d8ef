"""Two EMAs on one model and optimizer, and two threads."""

import contextlib
import copy
import itertools
import threading
from concurrent.futures import ThreadPoolExecutor

import emad
import emad.torch
import pytest
import torch
import zoo
from conftest import WAIT_SECONDS
from ema_classes import KINDS, Training, plain
from test_zoo import CASES, assert_agrees, pytestmark  # noqa: F401  # the originals need the same PyTorch here

PAIRS = [
    pytest.param(first, second, marks=[] if index % 7 == 1 else [pytest.mark.long], id=f"{first.name}-{second.name}")
    for index, (first, second) in enumerate(itertools.product(CASES.values(), repeat=2))
]


def copy_parameters(model, module):
    for parameter, value in zip(model.parameters(), module.parameters()):
        parameter.data.copy_(value)


@pytest.mark.parametrize(("first", "second"), PAIRS)
def test_a_second_ema_is_as_with_the_originals(client, name, first, second):
    """Both are updated in the background, and each is copied into the model once, right after the other's update."""
    found = []
    for is_original in (True, False):
        model = zoo.build("frozen")
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        emas = [
            (
                case,
                case.make(case.original(), model)
                if is_original
                else case.make(getattr(emad.torch, case.name), model, optimizer=optimizer, client=client),
            )
            for case in (first, second)
        ]
        for step in range(1, 9):
            model.zero_grad()
            model(torch.randn(4, 8)).square().mean().backward()
            optimizer.step()
            for case, ema in emas[:: 1 if step % 2 else -1]:
                case.update(ema, model, step)
            case, ema = emas[(step + 1) % 2]
            if step in (3, 6) and is_original:
                copy_parameters(model, case.module(ema, model))
            elif step in (3, 6):
                case.copy_to(ema, model)
        found.append(
            [copy.deepcopy(one.state_dict()) for one in (model, *(case.module(ema, model) for case, ema in emas))]
        )
    for what, ours, theirs in zip(("the raw weights", "the first", "the second"), found[1], found[0]):
        assert_agrees(what, ours, theirs)


@pytest.mark.parametrize("order", [(1, 0), (0, 1)], ids=["nested", "crossed"])
def test_swaps_of_two_emas_end_in_any_order(client, order):
    training = Training("ModelEMA", client=client)
    other = training.make(schedule="constant:decay=0.9")
    with training.ema, other:
        training.train(3)
        raw, stacks = plain(training.model.state_dict()), [contextlib.ExitStack(), contextlib.ExitStack()]
        for stack, ema in zip(stacks, (training.ema, other)):
            stack.enter_context(ema.average_parameters(training.model))
        stacks[order[0]].close()
        assert plain(list(training.model.parameters())) == plain(list((training.ema, other)[order[1]].ema.parameters()))
        stacks[order[1]].close()
        assert plain(training.model.state_dict()) == raw


class Renaming(torch.nn.Sequential):
    """Its state can only be had from its own method."""

    def __init__(self):
        super().__init__(torch.nn.Linear(3, 3), torch.nn.Linear(3, 3))

    def state_dict(self, *arguments, **options):
        threading.Event().wait(0.001)  # lets the training run
        return super().state_dict(*arguments, **options)


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[] if kind in ("AveragedModel", "EMA") else [pytest.mark.long]) for kind in KINDS]
)
def test_a_state_that_another_thread_takes_is_of_one_update(client, kind):
    options = {
        "client": client,
        "layers": Renaming,
        "profiles": {"slow": "constant:decay=0.9"},
        **({"include_online_model": False} if kind == "EMA" else {}),
    }
    training, taken, is_done = Training(kind, **options).train(1), [], threading.Event()

    def save():
        while not is_done.is_set():
            taken.append(training.ema.state_dict())

    with training.ema, ThreadPoolExecutor() as pool:
        saver = pool.submit(save)
        while (training.steps < 20 or len(taken) < 5) and not saver.done():
            training.train(1).shown()
        is_done.set()
        saver.result()
    alone = Training(kind, **options)
    with alone.ema:
        expected = [plain(alone.train(1).saved()) for _ in range(training.steps)]
    assert plain(training.model.state_dict()) == plain(alone.model.state_dict())
    assert all(plain(state) in expected for state in taken)


@pytest.mark.filterwarnings("ignore::emad.UsageWarning")
@pytest.mark.parametrize("updates_before", [0, 3])
def test_threads_that_take_one_name_all_get_their_own_ema(client, name, updates_before):
    count = 3
    barrier = threading.Barrier(count, timeout=WAIT_SECONDS)

    def layers(seed):
        torch.manual_seed(seed)
        return torch.nn.Linear(3, 3)

    def trial(seed, name=name, wait=barrier.wait):
        wait()
        training = Training("ModelEMA", layers=lambda: models[seed], client=client, name=name).train(updates_before)
        wait()
        training.train(3)
        wait()
        with training.ema:
            return training.ema.name, training.shown()

    models = list(map(layers, range(count)))
    with ThreadPoolExecutor(count) as pool:
        names, found = zip(*pool.map(trial, range(count)))
    models = list(map(layers, range(count)))
    assert len(set(names)) == count and name in names
    assert list(found) == [trial(seed, None, int)[1] for seed in range(count)]

"""Two EMAs on one model and optimizer, and two threads."""

import contextlib
import copy
import itertools
import sys
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import emad
import emad.torch
import pytest
import torch
import zoo
from conftest import WAIT_SECONDS
from ema_classes import KINDS, Training, plain
from emad._push.fences import fence_all
from test_zoo import CASES, assert_agrees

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


@contextlib.contextmanager
def fenced_by_another_thread(line_count):
    """Another thread calls fence_all(), as its swap would, after this many lines of the package.

    Yields a list that is empty afterwards if the with block had fewer lines.
    """
    lines, threads = itertools.count(), []

    def on_line(_frame, event, _):
        if event == "line" and next(lines) == line_count:
            threads.append(threading.Thread(target=fence_all))
            threads[0].start()
            threads[0].join(0.005)  # it may have to wait for a lock of this thread
        return on_line

    sys.settrace(lambda frame, *_: on_line if frame.f_code.co_filename.startswith(emad.__path__[0]) else None)
    try:
        yield threads
    finally:
        sys.settrace(None)
        for thread in threads:
            thread.join()


def check_fence_at_each_line(client, name, **options):
    training = Training("ModelEMA", client=client, name=name, schedule="constant:decay=0", every=1, **options)
    with training.ema, warnings.catch_warnings():
        warnings.simplefilter("error", emad.EmadWarning)
        for line_count in itertools.count():
            training.step()
            wanted = plain(list(training.model.parameters()))
            with fenced_by_another_thread(line_count) as threads:
                training.update()
            training.step()
            assert training.shown() == wanted, line_count
            if not threads:
                return


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*because schedule=")
def test_a_swap_in_another_thread_may_come_at_any_line_of_an_update(client, name):
    check_fence_at_each_line(client, name)


def test_a_swap_in_another_thread_hides_no_write_of_the_first_steps(client, name, caplog):
    training = Training("ModelEMA", client=client, name=name)
    with training.ema, ThreadPoolExecutor(1) as pool:
        training.train(1)
        pool.submit(fence_all).result()
        training.model[0].weight.data.add_(1)
        training.step()
    assert [record.module for record in caplog.records] == ["write_check"]

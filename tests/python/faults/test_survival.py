"""The daemon dies, the process forks, the interpreter ends: training goes on."""

import contextlib
import gc
import math
import multiprocessing
import os
import signal
import time
import warnings

import numpy as np
import pytest
import torch
from emad import _library
from conftest import WAIT_SECONDS, in_time
from models import WithBuffers, train_step

import emad.torch


@pytest.mark.parametrize("asynchronous", [False, True], ids=["synchronous", "asynchronous"])
def test_a_killed_daemon_is_one_warning_and_averaging_resumes(own_daemon, name, asynchronous):
    torch.manual_seed(0)
    generator = torch.Generator().manual_seed(0)
    model = WithBuffers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    ema = emad.torch.ModelEMA(
        model, optimizer=optimizer if asynchronous else None, name=name, url=own_daemon.url, timeout=5
    )
    with ema:

        def train(steps):
            for _ in range(steps):
                train_step(model, optimizer, generator)
                ema.update(model)
            ema.fence()

        began = time.monotonic()
        train(5)
        normal = time.monotonic() - began
        assert ema.ema.head.weight.shape == (4, 8)
        own_daemon.kill()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            began = time.monotonic()
            train(40)
            assert time.monotonic() - began < 20 + 10 * normal  # it would be 200 if each update waited
        ours = [str(warning.message) for warning in caught if "emad" in str(warning.message)]
        assert len(ours) == 1 and "training continues" in ours[0]
        with pytest.raises(emad.AwayError):  # The module has been freed, and there is no checkpoint.
            ema.ema.eval()

        own_daemon.start()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            deadline = time.monotonic() + WAIT_SECONDS
            while time.monotonic() < deadline:
                train(1)
                try:
                    ema.flush()
                    break
                except emad.Error:
                    continue
            train(5)
            averaged = ema.ema
        ours = [str(warning.message) for warning in caught if warning.category is emad.ResumeWarning]
        assert len(ours) == ema._engine.session.trainer.info().restart_count <= 1
        with emad.Client(own_daemon.url) as client, client.view(name) as view:
            assert view.step == ema.updates
            assert torch.equal(view.tensor("head.weight"), averaged.head.weight)


def test_a_stopped_daemon_does_not_stop_training(own_daemon, name):
    model = WithBuffers()
    with in_time(lambda: emad.torch.ModelEMA(model, name=name, url=own_daemon.url, timeout=0.5)) as ema:
        ema.update(model)
        own_daemon.signal(signal.SIGSTOP)
        try:
            with warnings.catch_warnings(record=True) as caught:
                warnings.simplefilter("always")
                began = time.monotonic()
                for _ in range(500):
                    ema.update(model)
                assert time.monotonic() - began < 120  # it would be 250 if each update waited
            assert len(caught) <= 1
        finally:
            own_daemon.signal(signal.SIGCONT)
        assert ema.updates == 501


def test_an_answer_that_comes_too_late_is_not_taken_for_that_of_the_next_push(own_daemon, name):
    tensors = {"weight": torch.ones(4)}
    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client, client.trainer(name, tensors) as trainer:
        own_daemon.signal(signal.SIGSTOP)
        try:
            with pytest.raises(emad.TimeoutError):
                trainer.push(1, tensors, wait=True, timeout=0)
        finally:
            own_daemon.signal(signal.SIGCONT)
        result = trainer.push(2, tensors, wait=True)
        with client.view(name) as view:
            assert (view.step, view.version) == (2, result.version)


def test_updates_that_were_missed_are_counted_by_the_next(own_daemon, name):
    model = torch.nn.Linear(4, 2)
    start = model.weight.detach().clone()
    options = {"decay": 0.999, "tau": 100, "name": name, "url": own_daemon.url, "timeout": 0.5}
    with in_time(lambda: emad.torch.ModelEMA(model, **options)) as ema:
        with torch.no_grad():
            model.weight.add_(1)
        ema.update(model)
        ema.flush(timeout=WAIT_SECONDS)
        own_daemon.signal(signal.SIGSTOP)
        try:
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")
                for _ in range(300):
                    ema.update(model)
        finally:
            own_daemon.signal(signal.SIGCONT)
        ema._engine.session.client.timeout = WAIT_SECONDS  # the next update must not come too late on a busy machine
        ema.flush(timeout=WAIT_SECONDS)  # waits for the push under way
        ema.update(model)
        ema.flush(timeout=WAIT_SECONDS)
        with ema._engine.session.client.view(name) as view:
            assert view.updates == view.step == ema.updates == 302
            # The weights were the same all along, so that nothing at all was missed.
            kept = math.prod(0.999 * (1 - math.exp(-call / 100)) for call in range(1, 303))
            expected = kept * start + (1 - kept) * model.weight.detach()
            assert torch.allclose(view.tensor("weight"), expected, atol=1e-6)


def test_calls_fail_at_once_while_the_daemon_is_away_and_work_when_it_is_back(own_daemon, name):
    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client:
        own_daemon.kill()
        began = time.monotonic()
        for _ in range(3):
            with pytest.raises((emad.AwayError, emad.TimeoutError)):
                client.ping(timeout=1)
        assert time.monotonic() - began < WAIT_SECONDS
        own_daemon.start()
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            try:
                assert client.ping().pid == own_daemon.process.pid
                break
            except emad.AwayError:
                assert time.monotonic() < deadline
        with client.trainer(name, {"w": np.ones(2, np.float32)}):
            pass


def _in_child(client, trainer, view, connection):
    results = []
    push = lambda: trainer.push(9, {"w": np.ones(4)})  # noqa: E731
    for use in (client.ping, trainer.flush, view.check, push, client.list, emad.Client):
        try:
            use()
            results.append("worked")
        except emad.Error as error:
            results.append(type(error).__name__)
    trainer.close()
    view.close()
    client.close()
    connection.send(results)
    connection.close()


def test_handles_of_the_parent_refuse_in_a_forked_child(client, name):
    with client.trainer(name, {"w": np.zeros(4)}, profiles={"ema": "constant:decay=0.5"}) as trainer:
        with client.view(name) as view:
            context = multiprocessing.get_context("fork")
            here, there = context.Pipe(duplex=False)
            child = context.Process(target=_in_child, args=(client, trainer, view, there))
            child.start()
            assert here.recv() == ["ForkedError"] * 6
            child.join(WAIT_SECONDS)
            assert child.exitcode == 0
            view.check()
            assert trainer.push(1, {"w": np.ones(4)}, wait=True).outcome == "applied"
            assert client.ping().pid


def test_a_forked_child_keeps_nothing_of_its_parent_alive(client, name):
    context = multiprocessing.get_context("fork")
    here, there = context.Pipe()
    trainer = client.trainer(name, {"w": np.zeros(4)}, profiles={"ema": "constant:decay=0.5"})
    view = client.view(name)
    child = context.Process(target=here.recv)  # as a data loader's worker that outlives an evaluation
    child.start()
    try:
        for handle, count in ((view, "leases"), (trainer, "ranks_attached")):
            handle.close()
            deadline = time.monotonic() + WAIT_SECONDS
            while client.show(name)[count] and time.monotonic() < deadline:
                pass
            assert client.show(name)[count] == 0
    finally:
        there.send(None)
        child.join(WAIT_SECONDS)
    assert child.exitcode == 0


class _Images(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.full((1, 6, 6), float(index))


@pytest.mark.long
def test_data_loader_workers_forked_while_updates_are_under_way(client, name):
    model = WithBuffers()
    optimizer = torch.optim.SGD(model.parameters(), lr=1e-4)
    with emad.torch.ModelEMA(model, optimizer=optimizer, name=name, client=client) as ema:
        for _ in range(2):
            loader = torch.utils.data.DataLoader(_Images(), 4, num_workers=2, multiprocessing_context="fork")
            for images in loader:
                optimizer.zero_grad()
                model(images).square().mean().backward()
                optimizer.step()
                ema.update(model)
        ema.flush()
        assert ema.updates == 32
        with client.view(name) as view:
            assert view.step == 32


# Each way to end is tried in a forked child, which has imported everything already.
EXIT_UNDER_LOAD = """
import os, sys, threading, torch, emad.torch
model = torch.nn.Sequential(*[torch.nn.Linear(256, 256) for _ in range(8)])
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
optimizer.step()  # the first one imports more of PyTorch
for how in ("plain", "thread", "raise"):
    child = os.fork()
    if child == 0:
        break
    print(how, os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]), flush=True)
else:
    sys.exit()
name = sys.argv[1] + how
ema = emad.torch.ModelEMA(model, optimizer=optimizer, name=name)
client = emad.Client()
view = client.view(name)
array, tensor = view["0.weight"], view.tensor("1.weight")
def read():
    while True:
        try:
            with client.view(name) as other:
                other["0.weight"].sum()
        except emad.RevokedError:
            pass
if how == "thread":
    threading.Thread(target=read, daemon=True).start()
for _ in range(20):
    optimizer.step()
    ema.update(model)
print("done", flush=True)
if how == "raise":
    raise RuntimeError("as planned")
"""


def test_a_reader_adds_nothing_to_the_finalizers_that_python_goes_through_at_its_end(client, name, monkeypatch):
    """If another thread adds one meanwhile, Python runs none of them, and trainers stay open."""
    with client.trainer(name, {"w": torch.ones(2)}, profiles={"ema": "yolo"}):
        monkeypatch.delattr("weakref.finalize")
        with emad.Client(client.url, WAIT_SECONDS) as reader, reader.view(name) as view:
            assert view["w"].sum() == 2


@pytest.mark.long
def test_the_interpreter_may_end_while_a_push_is_under_way(run_python, name):
    done = run_python(EXIT_UNDER_LOAD, name)
    assert done.stdout == "done\nplain 0\ndone\nthread 0\ndone\nraise 1\n", done.stderr
    errors = [line for line in done.stderr.splitlines() if "Error" in line and not line.startswith("    raise ")]
    assert done.returncode == 0 and errors == ["RuntimeError: as planned"], done.stderr


INTERRUPTED = """
import os, signal, sys, threading, time, numpy, emad
client = emad.Client()
trainer = client.trainer(sys.argv[1], {"w": numpy.ones(4)})
try:
    threading.Timer(0.5, os.kill, (os.getpid(), signal.SIGINT)).start()
    client.view(sys.argv[1], min_step=1000, timeout=10000)
except KeyboardInterrupt:
    print("interrupted")
"""


def test_ctrl_c_ends_a_long_wait(run_python, name):
    done = run_python(INTERRUPTED, name)
    assert done.stdout == "interrupted\n", done.stderr


def test_a_killed_trainer_leaves_its_average(run_python, client, name):
    program = (
        "import os, signal, sys, numpy, emad\n"
        "trainer = emad.Client().trainer(sys.argv[1], {'w': numpy.zeros(4)}, profiles={'ema': 'constant:decay=0.5'})\n"
        "trainer.push(1, {'w': numpy.ones(4)}, wait=True)\n"
        "os.kill(os.getpid(), signal.SIGKILL)\n"
    )
    assert run_python(program, name).returncode == -signal.SIGKILL
    with client.view(name) as view:
        assert (view["w"] == 0.5).all()
    with client.trainer(name, {"w": np.zeros(4)}, profiles={"ema": "constant:decay=0.5"}) as trainer:
        assert trainer.resumed and trainer.last_step == 1


@pytest.mark.long
def test_no_descriptors_or_mappings_are_left(daemon, name):
    def count():
        gc.collect()  # what other tests have left
        with open("/proc/self/maps") as maps:
            return len(os.listdir("/proc/self/fd")), sum("memfd:" in line for line in maps)

    def use(index):
        with emad.Client(daemon.url) as client:
            with client.trainer(f"{name}-{index % 2}", {"w": np.zeros(1000)}) as trainer:
                trainer.push(1 + index, {"w": np.ones(1000)}, wait=True)
                with client.view(trainer.model) as view:
                    view["w"].sum()

    for index in range(3):
        use(index)
    before = count()
    for index in range(3, 23):
        use(index)
    deadline = time.monotonic() + WAIT_SECONDS
    while any(now > then for now, then in zip(count(), before)):  # the daemon closes connections a little later
        assert time.monotonic() < deadline, (count(), before)
        time.sleep(0.01)


def push_until_back(trainer, step):
    """Pushes when the daemon is there again."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return trainer.push(step, {"w": np.full(4, step, np.float32)}, wait=True, timeout=WAIT_SECONDS)
        except emad.AwayError:
            assert time.monotonic() < deadline


def lose(daemon):
    """Kills the daemon, and starts another that knows nothing of its averages."""
    daemon.kill()
    daemon.start(state="")


def test_a_flush_tells_what_a_daemon_has_lost_before_the_latest_push(own_daemon, name):
    own_daemon.stop()
    own_daemon.start(state="")
    with emad.Client(own_daemon.url) as client, client.trainer(name, {"w": np.zeros(4, np.float32)}) as trainer:
        for step in (1, 2):
            push_until_back(trainer, step)
        lose(own_daemon)
        push_until_back(trainer, 3)
        with pytest.raises(emad.NoModelError, match="since step 2"):
            trainer.flush()
        assert trainer.flush().step == 3  # told once

        # Several losses are told once, also if a flush in between fails for another reason.
        lose(own_daemon)
        push_until_back(trainer, 4)
        lose(own_daemon)
        push_until_back(trainer, 5)
        own_daemon.kill()
        with pytest.raises(emad.AwayError):
            trainer.flush()
        own_daemon.start(state="")
        push_until_back(trainer, 6)
        with pytest.raises(emad.NoModelError, match="since step 5"):
            trainer.flush()
        assert trainer.flush().step == 6


def test_what_was_refused_or_kept_is_not_told_as_lost(own_daemon, name):
    with emad.Client(own_daemon.url) as client, client.trainer(name, {"w": np.zeros(4, np.float32)}) as trainer:
        push_until_back(trainer, 1)
        trainer.push(2, {"w": np.full(4, np.nan, np.float32)})
        with pytest.raises(emad.RefusedError):
            trainer.flush()
        assert own_daemon.stop() == 0  # which writes a checkpoint
        own_daemon.start()
        push_until_back(trainer, 3)
        assert trainer.flush().step == 3
        # The next daemon counts from 0 what it refuses.
        trainer.push(4, {"w": np.full(4, np.nan, np.float32)})
        with pytest.raises(emad.RefusedError):
            trainer.flush()


def test_the_last_snapshot_is_handed_to_the_next_daemon_when_its_trainer_closes(own_daemon, name):
    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client:
        with client.trainer(name, {"w": np.zeros(4, np.float32)}) as trainer:
            for step in (1, 2):
                push_until_back(trainer, step)
            lose(own_daemon)
            deadline = time.monotonic() + WAIT_SECONDS
            while time.monotonic() < deadline:  # until the connection is there again
                with contextlib.suppress(emad.AwayError):
                    client.ping()
                    break
        with client.view(name, min_step=2, timeout=WAIT_SECONDS) as view:
            assert view.step == 2 and (view["w"] == 2).all()


def test_an_average_is_there_after_a_loss_that_nobody_was_told_of(own_daemon, name):
    model = torch.nn.Linear(4, 2)
    with emad.torch.ModelEMA(model, name=name, url=own_daemon.url) as ema:
        ema.update(model)
        lose(own_daemon)
        with torch.no_grad():
            model.weight.fill_(3)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            while ema._engine.session.trainer.info().restart_count == 0:
                ema.update(model)
            # The new average begins with the newest snapshot of before, and early updates count much.
            assert torch.allclose(ema.ema.weight, model.weight, atol=0.01)
        assert sum(warning.category is emad.ResumeWarning for warning in caught) == 1


def test_after_a_loss_the_daemon_still_keeps_one_version_more_of_a_part(own_daemon, name):
    """Of a part the daemon keeps the version before the newest one as well, while it writes the next."""
    with emad.Client(own_daemon.url) as client, client.trainer(name, {"w": torch.zeros(3)}) as trainer:
        _library.check(trainer._library.emad_voters(trainer._open_handle(), 7, 0, -1))
        trainer.push(1, {"w": torch.ones(3)}, wait=True)
        lose(own_daemon)
        with pytest.warns(emad.ResumeWarning):
            for step in (2, 3, 4):
                trainer.push(step, {"w": torch.ones(3)}, wait=True)
        assert [version["step"] for version in client.history(name)["versions"]] == [4, 3, 2]

"""Views: reading in place."""

import errno
import gc
import itertools
import mmap
import os
import threading
import time
import types
import warnings

import numpy as np
import pytest
import torch
from conftest import WAIT_SECONDS
from life_cycle_checks import wait_until
from test_network import running

import emad

HALF = {"ema": "constant:decay=0.5"}


@pytest.fixture
def trainer(client, name):
    with client.trainer(name, {"w": np.zeros((2, 3), np.float32), "n": np.zeros(2, np.int64)}, profiles=HALF) as opened:
        yield opened


def values(value):
    return {"w": np.full((2, 3), value, np.float32), "n": np.full(2, value, np.int64)}


def mapped_ranges():
    """The address ranges of this process that are private mappings of shared memory."""
    ranges = []
    with open("/proc/self/maps") as maps:
        for line in maps:
            fields = line.split()
            if "memfd:" in line and fields[1][3] == "p":
                ranges.append(tuple(int(end, 16) for end in fields[0].split("-")))
    return ranges


def test_a_view_knows_the_step_updates_and_schedule_of_its_version(client, trainer, name):
    before = time.time()
    trainer.push(7, values(1), wait=True)
    with client.view(name, "ema") as view:
        assert (view.model, view.profile, view.step) == (name, "ema", 7)
        assert view.version == 2
        assert before - 1 < view.published < time.time() + 1
        assert len(view) == 2
        assert set(view) == {"w", "n"}
        assert "w" in view and "x" not in view
        assert view.image_metadata["format"] == "pt"
        assert view.image_metadata["emad.model"] == name
        with pytest.raises(KeyError, match="x"):
            view["x"]


def test_arrays_and_tensors_lie_in_the_shared_memory(client, trainer, name):
    with client.view(name) as view:
        array = view["w"]
        tensors = view.state_dict()
        ranges = mapped_ranges()
        for address in (array.__array_interface__["data"][0], tensors["w"].data_ptr(), tensors["n"].data_ptr()):
            assert any(begin <= address < end for begin, end in ranges)
        assert array.__array_interface__["data"][0] == tensors["w"].data_ptr()


class LargePages(mmap.mmap):
    """As a kernel maps files that has pages of 64 KiB."""

    def __new__(cls, file, length, offset=0, **more):
        if offset % 65536:
            raise OSError(errno.EINVAL, "Invalid argument")
        return super().__new__(cls, file, length, offset=offset, **more)


def test_pages_may_be_larger_than_those_that_images_begin_at(client, trainer, name, monkeypatch):
    trainer.push(1, values(1), wait=True)
    with client.view(name) as view:
        expected = {tensor: view[tensor].copy() for tensor in view}
    assert expected["w"].all()
    monkeypatch.setattr(mmap, "mmap", LargePages)
    monkeypatch.setattr(mmap, "ALLOCATIONGRANULARITY", 65536)
    with client.view(name) as view:
        for tensor, value in expected.items():
            assert (view[tensor] == value).all() and (view.tensor(tensor).numpy() == value).all()


def test_arrays_are_read_only(client, trainer, name):
    with client.view(name) as view:
        with pytest.raises(ValueError):
            view["w"][0, 0] = 1
        with pytest.raises(ValueError):
            view["w"].flags.writeable = True


def test_a_write_into_a_tensor_stays_in_this_process(client, trainer, name):
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        with client.view(name) as view:
            view.tensor("w").fill_(9)
            with client.view(name) as other:
                assert (other["w"] == 0).all()


def test_a_version_stays_as_it_is_while_others_come(client, trainer, name):
    with client.view(name) as view:
        for step in range(1, 3):
            trainer.push(step, values(step), wait=True)
        assert (view["w"] == 0).all()
        view.check()
        with client.view(name) as newer:
            assert newer.version > view.version


def test_arrays_outlive_view_and_client(daemon, name):
    client = emad.Client(daemon.url)
    with client.trainer(name, {"w": torch.full((1 << 16,), 3.0)}):
        view = client.view(name)
        array, tensor = view["w"], view.tensor("w")
    view.close()
    client.close()
    del view, client
    gc.collect()
    assert array.sum() == 3.0 * (1 << 16)
    assert tensor.sum() == 3.0 * (1 << 16)
    with emad.Client(daemon.url) as other:
        other.remove(name)
    assert np.isfinite(array).all() and tensor.shape == (1 << 16,)


def test_what_is_used_after_a_view_keeps_its_values_and_nothing_else_is_copied(client, name):
    """Each tensor is four pages and a little, so that they begin and end within pages."""
    size, names = 4 * 4096 + 12, [f"t{number}" for number in range(8)]
    gc.collect()
    earlier = copied_pages()  # belong to views that other tests still have
    with client.trainer(name, {key: np.zeros(size, np.uint8) for key in names}, profiles={"last": "constant:decay=0"}) as trainer:

        def push(step):
            trainer.push(step, {key: np.full(size, step, np.uint8) for key in names}, wait=True)

        push(1)
        with client.view(name) as view:
            kept = {"t1": view["t1"], "t3": view.tensor("t3")[5:], "t6": view.tensor("t6").view(-1, 4)}
            dropped = view["t4"].sum()
        others = client.view(name).state_dict()  # nobody closes this view
        pages = sorted(count for place, count in copied_pages().items() if place not in earlier)
        for step in range(2, 8):
            push(step)
    assert dropped == size
    assert all((value == 1).all() for value in (*kept.values(), *others.values()))
    assert not kept["t1"].flags.writeable
    assert pages[-1] >= 8 * 4 and 3 * 4 < pages[0] <= 3 * 6


def copied_pages():
    """Of each private mapping of shared memory, by its addresses: how many pages this process has copied."""
    pages, place = {}, None
    with open("/proc/self/smaps") as maps:
        for line in maps:
            first, second = line.split()[:2]
            if "-" in first:
                place = first if "memfd:" in line and second[3] == "p" else None
            elif place and first == "Private_Dirty:":
                pages[place] = int(second) // 4
    return pages


def test_a_forked_process_keeps_the_arrays_of_a_view_without_a_warning(client, trainer, name):
    view = client.view(name)
    array = view["w"]
    child = os.fork()
    if child == 0:
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            view.close()
            os._exit(0 if (array == 0).all() else 1)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    view.check()


def test_what_is_used_after_a_view_that_was_revoked_is_told(own_daemon, name, stopped):
    value = np.zeros(1 << 16)
    with emad.Client(own_daemon.url) as client:
        with client.trainer(name, {"w": value}, profiles={"ema": "constant:decay=0"}) as trainer:
            oldest, held = client.view(name), []
            array = oldest["w"]
            while not oldest._library.emad_view_check(oldest._handle):
                trainer.push(len(held) + 1, {"w": value}, wait=True)
                held.append(client.view(name))
            with pytest.warns(RuntimeWarning, match="their values are wrong"):
                oldest.close()
            assert array.shape == value.shape


def test_a_closed_view_still_knows_how_many_tensors_it_had(client, trainer, name):
    whole, part = client.view(name), client.view(name, tensors="w*")
    whole.close(), part.close()
    assert (len(whole), len(part)) == (2, 1)


def test_of_tensors_that_nobody_asked_for_python_reads_nothing(client, trainer, name, monkeypatch):
    monkeypatch.setattr("emad._view.header_of", None)
    with client.view(name, tensors="w*") as view:
        assert {key: (array.dtype, array.shape) for key, array in view.items()} == {"w": (np.float32, (2, 3))}
        assert view.image_metadata["emad.model"] == name
    with client.view(name) as view:
        assert (view["w"].shape, len(view), "n" in view, "x" in view, 5 in view, "w\0" in view) == ((2, 3), 2, True, False, False, False)
        assert view.attributes == {}
    with client.view(name, dtype="bf16") as view:
        assert view.tensor("w").dtype == torch.bfloat16


def test_a_closed_view_gives_nothing(client, trainer, name):
    view = client.view(name)
    view.close()
    for use in (view.check, lambda: view["w"], view.state_dict):
        with pytest.raises(emad.ClosedError):
            use()


def test_a_model_without_a_version_is_an_error_that_says_so(client, name):
    with pytest.raises(emad.NoModelError):
        client.view(name)
    half = {"w": ((4,), (0,))}
    with client.trainer(name, {"w": np.zeros(2, np.float32)}, pieces=half, rank=0, world=2):
        with pytest.raises((emad.NoVersionError, emad.TimeoutError)):
            client.view(name, timeout=0.3)


def test_min_step_waits_for_the_version(client, trainer, name):
    pushing = threading.Timer(0.5, lambda: trainer.push(4, values(1)))
    pushing.start()
    with client.view(name, min_step=4, timeout=WAIT_SECONDS) as view:
        assert view.step == 4
    pushing.join()


def test_min_step_gives_up_and_says_which_step_there_is(client, trainer, name):
    trainer.push(3, values(1), wait=True)
    began = time.monotonic()
    with pytest.raises(emad.TimeoutError, match="3") as caught:
        client.view(name, min_step=400, timeout=0.7)
    assert isinstance(caught.value, TimeoutError)
    assert time.monotonic() - began > 0.6


def test_waiting_can_be_interrupted(client, trainer, name):
    import _thread

    interrupting = threading.Timer(0.3, _thread.interrupt_main)
    began = time.monotonic()
    with pytest.raises(KeyboardInterrupt):
        interrupting.start()
        client.view(name, min_step=400, timeout=2 * WAIT_SECONDS)
    assert time.monotonic() - began < WAIT_SECONDS
    interrupting.join()


def test_types_that_numpy_lacks_are_served_by_torch(client, name):
    start = {"w": torch.zeros(4, dtype=torch.bfloat16), "kept": torch.ones(4, dtype=torch.bfloat16)}
    with client.trainer(name, start, profiles={"ema": "k-diffusion"}, buffers=["kept"]):
        with client.view(name) as view:
            assert view.tensor("kept").dtype == torch.bfloat16
            assert (view.state_dict()["kept"] == 1).all()
            with pytest.raises(TypeError, match="kept.*BF16.*state_dict"):
                view["kept"]


@pytest.mark.long
def test_a_view_is_one_whole_version_while_updates_go_on(client, name):
    """Every element of every tensor carries the step: a mixture would show."""
    count = 1 << 16
    with client.trainer(name, {"a": np.zeros(count), "b": np.zeros(count)}, profiles={"ema": "constant:decay=0"}) as t:
        stop = threading.Event()

        def push():
            step = 0
            while not stop.is_set():
                step += 1
                t.push(step, {"a": np.full(count, float(step)), "b": np.full(count, float(step))})

        pushing = threading.Thread(target=push)
        pushing.start()
        try:
            steps, turn, due = set(), 0, time.monotonic() + WAIT_SECONDS
            while turn < 300 or len(steps) <= 3:
                turn += 1
                assert time.monotonic() < due, steps
                try:
                    with client.view(name) as view:
                        a, b = view["a"].copy(), view["b"].copy()
                        view.check()
                except emad.RevokedError:
                    continue
                assert (a == view.step).all() and (b == view.step).all()
                steps.add(view.step)
        finally:
            stop.set()
            pushing.join()


def revoke(client, trainer, view):
    """Views hold all versions but one; the daemon waits its guaranteed time, then takes the oldest back."""
    held = []
    while not view._library.emad_view_check(view._handle):  # view.check() would count as the user's own check
        step = view.step + len(held) + 1
        trainer.push(step, {key: np.full(1 << 16, float(step)) for key in "abc"}, wait=True)
        held.append(client.view(view.model))


@pytest.fixture
def stopped(monkeypatch):
    """No view copies its tensors in time, as in a process that was stopped."""
    monkeypatch.setattr(threading.Timer, "start", lambda timer: None)
    monkeypatch.setattr("emad._view.time", types.SimpleNamespace(monotonic=lambda: 0))


@pytest.fixture
def leased(tmp_path, name):
    """A client and a trainer whose tensors a, b and c are their step, which is 1."""
    values = {key: np.ones(1 << 16) for key in "abc"}
    with (
        running(tmp_path / "run", "[limits]\nslots=3\nlease-min=2s\n") as daemon,
        emad.Client(daemon.url) as client,
        client.trainer(name, values, profiles={"ema": "constant:decay=0"}) as trainer,
    ):
        trainer.push(1, values, wait=True)
        yield client, trainer


@pytest.mark.long
def test_the_values_of_an_open_view_never_change(leased, name):
    with leased[0].view(name) as view:
        array = view["a"]
        wait_until(lambda: view._is_kept, "the copy")
        late = view.tensor("b")
        revoke(*leased, view)
        assert (array == 1).all() and (late == 1).all() and (view.tensor("a") == 1).all()
        with pytest.raises(emad.RevokedError):
            view["c"]


@pytest.mark.long
def test_a_view_is_copied_before_its_guarantee_ends_but_not_at_once(leased, name, monkeypatch):
    waits = []
    monkeypatch.setattr(threading.Timer, "start", lambda timer: waits.append(timer.interval))
    began = time.monotonic()
    with leased[0].view(name) as view:
        view["a"], view["b"]
        is_short = time.monotonic() - began < 1
        assert not is_short or (len(waits) == 1 and 0 < waits[0] <= 1 and not view._is_kept)


@pytest.mark.long
def test_a_view_that_could_not_be_copied_in_time_says_so(leased, name, stopped):
    with pytest.raises(emad.RevokedError), leased[0].view(name) as view:
        array = view["a"]
        revoke(*leased, view)
        array.sum()  # must not crash, whatever the memory holds by now


def test_leaving_the_block_checks_unless_you_did(own_daemon, name, stopped):
    value = np.zeros(8)
    with emad.Client(own_daemon.url) as client:
        with client.trainer(name, {"w": value}, profiles={"ema": "constant:decay=0"}) as trainer:

            def revoke(view):
                held = [view]
                while not view._library.emad_view_check(view._handle):  # view.check() would count as the user's own check
                    trainer.push(held[-1].step + 1, {"w": value}, wait=True)
                    held.append(client.view(name))

            with pytest.raises(emad.RevokedError):
                with client.view(name) as view:
                    view["w"].sum()
                    revoke(view)
            with client.view(name) as view:
                view["w"].sum()
                view.check()
                revoke(view)  # nothing was read after the user's check
            with pytest.raises(ZeroDivisionError):
                with client.view(name) as view:
                    revoke(view)
                    1 / 0


def test_a_wait_for_the_application_ends_in_time(client, name):
    """It needs the default lease-min: with a short one, the oldest view may always be due before a push has to wait."""
    value = np.zeros(8)
    with client.trainer(name, {"w": value}) as trainer:
        held = [client.view(name)]
        for step in itertools.count(1):
            try:
                trainer.push(step, {"w": value}, wait=True, timeout=0.02)
            except emad.TimeoutError as late:
                if "accepted" in str(late):  # if not, the machine is busy, and the push did not come that far
                    break
            held.append(client.view(name))
        for view in held:
            view.close()
        assert trainer.flush().step == step


@pytest.mark.long
def test_a_resume_that_lacks_memory_says_whose_views_hold_it(tmp_path):
    def trainer(name, mebibytes):
        return client.trainer(name, {"w": np.zeros(mebibytes << 18, "f4")}, profiles=HALF, resume="auto")

    limits = "[limits]\nmemory-max=100M\n"
    with running(tmp_path / "run", limits) as daemon, emad.Client(daemon.url) as client:
        with trainer("stored", 19) as stored:
            stored.push(1, {"w": np.ones(19 << 18, "f4")}, wait=True)
        daemon.stop()
        daemon.start()
        with trainer("read", 1) as read, trainer("other", 19):
            views = []
            for step in range(1, 6):
                read.push(step, {"w": np.ones(1 << 18, "f4")}, wait=True)
                views.append(client.view("read"))
            with pytest.raises(emad.Error, match="is on disk.*views of 'read'"):
                trainer("stored", 19)

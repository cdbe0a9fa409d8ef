"""A small model on a throttled disk stands in for a large one: work outlasts the default timeout, and training goes on meanwhile."""

import contextlib
import http.client
import logging
import os
import re
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import emad
import numpy
import pytest
from conftest import HTTP_SETTINGS, WAIT_SECONDS, DaemonProcess, Web, strace_works
from ports import free_port
from state_files import read_weights
from users import User

ELEMENTS = 1_000_000
FILE_BYTES = 4 * ELEMENTS
LONG_SECONDS = 13  # the default timeout is 10 s, and a silent daemon gets one more
PROFILES = {"ema": "constant:decay=0.5", "slow": "constant:decay=0.9"}


def slow_disk(seconds: float) -> str:
    """Settings with which a file takes so long."""
    return f"[checkpoint]\ncheckpoint-bandwidth={int(FILE_BYTES / seconds)}\n"


@contextlib.contextmanager
def training(directory: Path, settings: str = "", profiles=None):
    """A daemon with one update of the model "net". Its step() makes another, and returns when that is averaged."""
    directory.mkdir(exist_ok=True)
    process = DaemonProcess(directory, settings)
    process.start()
    weights = {"w": numpy.arange(ELEMENTS, dtype=numpy.float32)}
    try:
        with (
            emad.Client(process.url, timeout=None) as client,
            client.trainer("net", weights, profiles=profiles or {"ema": PROFILES["ema"]}) as trainer,
        ):
            process.client, process.steps = client, 0

            def step():
                process.steps += 1
                weights["w"] += 1
                trainer.push(process.steps, weights, wait=True, timeout=WAIT_SECONDS)

            process.step, process.trainer, process.weights = step, trainer, weights
            step()
            yield process
            process.kill()
    finally:
        process.kill()


def shared_bytes(process: DaemonProcess) -> int:
    found = {}
    for descriptor in Path(f"/proc/{process.process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if "memfd:" in os.readlink(descriptor):
                found[descriptor.stat().st_ino] = descriptor.stat().st_blocks * 512
    return sum(found.values())


def open_files(process: DaemonProcess) -> list[str]:
    names = []
    for descriptor in Path(f"/proc/{process.process.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            names.append(os.readlink(descriptor))
    return [name for name in names if name.endswith(".safetensors")]


@pytest.mark.long
def test_calls_wait_as_long_as_the_daemon_makes_progress_and_no_longer(tmp_path, run, caplog):
    """The cases run side by side, because each has to outlast the default timeout."""

    def writing():
        with training(tmp_path / "w", slow_disk(LONG_SECONDS)) as process, ThreadPoolExecutor() as threads:
            begun = time.monotonic()
            by_tool = threads.submit(run, "checkpoint", "net", url=process.url)
            with pytest.raises(emad.TimeoutError):
                process.client.checkpoint("net", timeout=0.5)
            with pytest.raises(emad.TimeoutError), emad.Client(process.url, timeout=0.5) as impatient:
                impatient.checkpoint("net")
            assert run("checkpoint", "net", "--timeout", 0.5, url=process.url).returncode == 75
            assert process.client.checkpoint("net") == 1
            assert by_tool.result().returncode == 0 and time.monotonic() - begun > 11
            process.logged("'checkpoint' is waiting: writing to disk")

    def reading(directory, ask):
        with training(tmp_path / directory) as process:
            process.client.checkpoint("net")
        (file,) = (tmp_path / directory / "state").rglob("ema.safetensors")
        delay_us = LONG_SECONDS * 1_000_000 // 8  # the file is read in eight pieces
        process.start(
            under=[
                "strace",
                "-D",
                "-f",
                "-o",
                os.devnull,
                "-P",
                file,
                "-e",
                "trace=read",
                "-e",
                f"inject=read:delay_enter={delay_us}:when=1..8",
            ]
        )
        try:
            begun = time.monotonic()
            with emad.Client(process.url, timeout=None) as client:
                ask(process, client)
            assert time.monotonic() - begun > 11
        finally:
            process.kill()

    def resuming(_process, client):
        with client.trainer(
            "net", {"w": numpy.zeros(ELEMENTS, numpy.float32)}, profiles={"ema": PROFILES["ema"]}, resume="must"
        ) as trainer:
            assert trainer.info().last_step == 1

    def adapting(_process, client):
        weights = {name: numpy.ones(ELEMENTS, numpy.float32) for name in ("new", "w")}
        with client.trainer("net", weights, profiles={"ema": PROFILES["ema"]}, resume="adapt") as trainer:
            trainer.push(2, weights, wait=True)
            with client.view("net") as view:
                assert view["new"][5] == 1 and view["w"][5] > 2

    def exporting(process, _client):
        assert run("export", "net", "-o", tmp_path / "net.safetensors", url=process.url).returncode == 0

    def viewing(_process, client):
        with client.view("net", min_step=1) as view:
            assert view.step == 1

    def rolling_back():
        with training(
            tmp_path / "b", slow_disk(LONG_SECONDS / 2)
        ) as process:  # it writes the abandoned step, and then the new branch
            process.step()
            begun = time.monotonic()
            assert process.client.rollback("net", 1).step == 1 and time.monotonic() - begun > 11

    def flushing():
        """With two slots an update waits for the disk."""
        with training(tmp_path / "f", slow_disk(LONG_SECONDS) + "[limits]\nslots=2\n") as process:
            begun = time.monotonic()
            with pytest.raises(emad.TimeoutError):
                process.client.checkpoint("net", timeout=0)
            process.step()
            process.trainer.push(3, process.weights)
            assert process.trainer.flush().step == 3 and time.monotonic() - begun > 11

    def hanging():
        with training(tmp_path / "h") as process:
            process.signal(signal.SIGSTOP)
            with pytest.raises(emad.TimeoutError):
                process.client.checkpoint("net")

    def waiting_for_a_step():
        """The checkpoint advances for ever, but it is not what the reader waits for."""
        with training(tmp_path / "s", slow_disk(10 * WAIT_SECONDS)) as process:
            with pytest.raises(emad.TimeoutError):
                process.client.checkpoint("net", timeout=0)
            with pytest.raises(emad.TimeoutError):
                process.client.view("net", min_step=2)

    with caplog.at_level(logging.WARNING, "emad"), ThreadPoolExecutor(9) as threads:
        cases = [threads.submit(case) for case in (writing, rolling_back, flushing, hanging, waiting_for_a_step)]
        if strace_works():
            cases += [
                threads.submit(reading, ask.__name__[0] * 2, ask) for ask in (resuming, adapting, exporting, viewing)
            ]
        for case in cases:
            case.result()
    assert "net: writing to disk" in caplog.text


def test_ctrl_c_ends_a_long_wait(tmp_path):
    with training(tmp_path, slow_disk(10 * WAIT_SECONDS)) as process:

        def interrupt():
            with emad.Client(process.url, timeout=None) as other:
                while not other.show("net")["checkpoint"]["writing"]:
                    time.sleep(0.01)
            signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)

        threading.Thread(target=interrupt).start()
        with pytest.raises(KeyboardInterrupt):
            process.client.checkpoint("net")
        process.step()


@pytest.mark.parametrize("evaluator", ["emactl", "python"])
def test_scoring_takes_one_slot_and_never_holds_up_an_update(tmp_path, run, evaluator):
    """Of three slots updates need two. So they go on as long as no more than one earlier version is held."""

    def by_tool():
        done = run(
            "watch",
            "net",
            "-e",
            2,
            "-u",
            60,
            "--score",
            "accuracy=max",
            "-x",
            "echo accuracy: {step}",
            url=process.url,
            cwd=tmp_path,
        )
        assert done.returncode == 0 and "warning" not in done.stderr, done.stderr

    def in_python():
        with emad.Client(process.url, timeout=None) as client:
            for view in client.watch("net", every=2, until_step=60, score=True):
                view.score(accuracy=float(view["w"][0]), lower=False)

    with training(tmp_path, slow_disk(0.3) + "checkpoint-updates=40\n") as process, ThreadPoolExecutor(1) as thread:
        watching = thread.submit(by_tool if evaluator == "emactl" else in_python)
        peak, longest, crowded = 0, 0, 0
        while not watching.done():
            process.step()
            peak = max(peak, shared_bytes(process))
            # A view is closed a moment after its version is written, and the next write may have begun by then.
            held = [slot for slot in process.client.show("net")["slots"] if slot["state"] == "kept"]
            crowded = crowded + 1 if len(held) > 1 else 0
            longest = max(longest, crowded)
            time.sleep(0.02)
        watching.result()
        assert longest <= 1
        assert peak < 17 * ELEMENTS
        assert process.client.scores("net")["accuracy"]["best"]["step"] >= 60
        assert process.client.status()["counters"]["models_recovered"] == 0


def test_an_evaluator_is_told_that_training_waits_for_it(tmp_path, run):
    with training(tmp_path, "[limits]\nmemory-max=13M\n") as process:
        done = run(
            "watch", "net", "-u", 1, "--score", "accuracy=max", "-x", "echo accuracy: 1", url=process.url, cwd=tmp_path
        )
        assert done.returncode == 0 and "training pauses" in done.stderr and "memory-max" in done.stderr
        with pytest.warns(RuntimeWarning, match="training pauses"):
            assert [view.step for view in process.client.watch("net", until_step=1, score=True)] == [1]


def test_the_slot_for_a_checkpoint_is_there_before_it_begins(tmp_path):
    with training(tmp_path, slow_disk(10 * WAIT_SECONDS) + "checkpoint-updates=3\n") as process:
        assert shared_bytes(process) < 13 * ELEMENTS
        process.step()
        while not process.client.show("net")["checkpoint"]["writing"]:
            time.sleep(0.01)
        assert shared_bytes(process) > 16 * ELEMENTS


def test_an_archived_run_is_read_without_loading_the_current_one(tmp_path):
    with training(tmp_path) as process:
        with process.client.view("net") as view:
            expected = view["w"].copy()
        process.client.checkpoint("net")
    process.start()
    try:
        with emad.Client(process.url, timeout=None) as client:
            with client.trainer("net", {"w": expected * 0}, resume="never") as trainer:
                trainer.push(1, {"w": expected * 0}, wait=True)
                client.checkpoint("net")
            (archived,) = client.history("net")["archived"]
        assert process.stop() == 0
        process.start()
        with emad.Client(process.url, timeout=None) as client:
            with client.view("net", run=archived["id"]) as view:
                assert numpy.array_equal(view["w"], expected)
            client.export("net", None, tmp_path / "archived.safetensors", run=archived["id"])
            assert shared_bytes(process) == 0 and client.status()["counters"]["models_recovered"] == 0
    finally:
        process.kill()


def test_what_is_only_on_disk_is_read_without_being_loaded(tmp_path, run):
    with training(tmp_path, profiles=PROFILES) as process:
        expected = {}
        for step, model in ((1, "net@1"), (2, "net")):
            for profile in PROFILES:
                with process.client.view("net", profile, step=step) as view:
                    expected[model, profile] = (
                        view["w"].copy(),
                        view.version,
                        view.updates,
                        view.decay,
                        view.published,
                        view.image_metadata,
                    )
                    view.score(accuracy=-step, lower=False)
            if step == 1:
                process.step()
        scores = process.client.scores("net")
        process.client.checkpoint("net")
    process.start()
    try:
        with emad.Client(process.url, timeout=None) as client:
            for (model, profile), (values, *facts) in expected.items():
                with client.view(model, profile) as view:
                    assert numpy.array_equal(view["w"], values)
                    assert [view.version, view.updates, view.decay, view.published, view.image_metadata] == facts
            assert client.scores("net") == scores
            with client.view("net", step=1) as view:
                assert view.step == 1
            assert (
                run(
                    "export", "net", "--best", "accuracy", "-o", tmp_path / "best.safetensors", url=process.url
                ).returncode
                == 0
            )
            assert numpy.array_equal(read_weights(tmp_path / "best.safetensors"), expected["net@1", "ema"][0])
            assert shared_bytes(process) == 0 and client.status()["counters"]["models_recovered"] == 0
            while open_files(process):
                time.sleep(0.01)

            # It was verified a moment ago.
            newest = max((tmp_path / "state/checkpoints/net").glob("*/slow.safetensors"))
            with newest.open("r+b") as file:
                file.seek(-1, os.SEEK_END)
                file.write(b"\x01")
            with client.view("net", "slow") as view:
                assert view.step == 1
            process.logged("quarantined")
    finally:
        process.kill()


@contextlib.contextmanager
def stored_for_far_readers(directory: Path):
    """A daemon that has "net" only on disk, in several dtypes, and what a remote reader got while it was in memory."""
    port = free_port()
    process = DaemonProcess(
        directory, f"{HTTP_SETTINGS}[network]\nlisten=tcp://127.0.0.1:{port}\nanonymous=read\n[limits]\nlease-min=1ms\n"
    )
    random = numpy.random.default_rng(0)
    weights = {
        name: random.normal(size=size).astype(dtype)
        for name, size, dtype in (("w", 4 * ELEMENTS, "f4"), ("a", 7, "f8"), ("b", 9, "f4"), ("n", 3, "i4"))
    }
    process.start()
    try:
        with (
            emad.Client(process.url, timeout=None) as client,
            client.trainer("net", weights, profiles=PROFILES) as trainer,
        ):
            trainer.push(1, {name: values + 1 for name, values in weights.items()}, wait=True)
            client.checkpoint("net")
            process.far_url = f"tcp://127.0.0.1:{port}"
            process.from_memory = read_from_far(process)
        process.kill()
        process.start()
        (process.file,) = (directory / "state").rglob("slow.safetensors")
        yield process
    finally:
        process.kill()


def read_from_far(process: DaemonProcess) -> list:
    found = []
    with emad.Client(process.far_url, timeout=None) as far:
        for wish in ({}, {"dtype": "float16"}, {"tensors": ["n", "a"]}, {"tensors": ["a", "w"], "dtype": "float16"}):
            with far.view("net", "slow", **wish) as view:
                found.append(
                    [
                        view.step,
                        view.version,
                        view.updates,
                        view.decay,
                        view.published,
                        view.image_metadata,
                        {name: view[name].tobytes() for name in view},
                    ]
                )
    return found


def assert_nothing_is_held(process: DaemonProcess) -> None:
    with emad.Client(process.url, timeout=None) as client:
        assert shared_bytes(process) == 0 and client.status()["counters"]["models_recovered"] == 0
    deadline = time.monotonic() + WAIT_SECONDS
    while open_files(process):
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_remote_readers_are_served_from_the_file(tmp_path):
    with stored_for_far_readers(tmp_path) as process:
        assert read_from_far(process) == process.from_memory
        assert_nothing_is_held(process)

        with contextlib.closing(User(tmp_path, os.getuid())) as many:
            for lease in range(1, 201):
                assert many.ask("lease", model="net", profile="slow", lease=lease)["status"] == 0
            assert many.ask("fetch", lease=200, offset=5, count=1000)["body"] == process.file.read_bytes()[5:1005]
            while len(open_files(process)) > 1:
                time.sleep(0.01)
            for lease in range(1, 201):
                assert many.ask("release", lease=lease)["status"] == 0
        assert_nothing_is_held(process)

        with process.file.open("r+b") as file:
            file.seek(-1, os.SEEK_END)
            file.write(b"\x55")
        with emad.Client(process.far_url, timeout=None) as far, pytest.raises(emad.Error):
            far.view("net", "slow")
        process.logged("quarantined")


def test_downloads_are_served_from_the_file(tmp_path):
    with stored_for_far_readers(tmp_path) as process:
        web, path, data = Web(process), "/v1/models/net/slow.safetensors", process.file.read_bytes()
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", web.port, timeout=WAIT_SECONDS)) as connection:
            connection.request("GET", path)
            whole = connection.getresponse()
            time.sleep(1.5)  # the download of a slot that has no lease would be cut meanwhile
            assert whole.read() == data and whole.headers["X-Emad-Step"] == "1"
        tag = whole.headers["ETag"]
        part = web.request(path, Range="bytes=1000-1999", If_Range=tag)
        assert part.status == 206 and part.text == data[1000:2000]
        assert web.request(path, If_None_Match=tag).status == 304
        assert web.request(path.replace("slow", "ema"), If_Match=tag).status == 412
        assert_nothing_is_held(process)
        assert web.request(path.replace("slow", "other")).status == 404


def test_a_file_that_hangs_holds_up_only_its_readers(tmp_path):
    if not strace_works():
        pytest.skip("strace cannot be used here")
    with stored_for_far_readers(tmp_path) as process:
        process.kill()
        trace = tmp_path / "trace"
        process.start(
            under=[
                "strace",
                "-D",
                "-f",
                "-o",
                trace,
                "-P",
                process.file,
                "-e",
                "trace=pread64",
                "-e",
                "inject=pread64:delay_enter=3600s",
            ]
        )
        tracer = int(re.search(r"TracerPid:\s+(\d+)", Path(f"/proc/{process.process.pid}/status").read_text())[1])
        assert tracer
        web = Web(process)
        with (
            contextlib.closing(http.client.HTTPConnection("127.0.0.1", web.port, timeout=WAIT_SECONDS)) as connection,
            ThreadPoolExecutor() as threads,
        ):
            try:
                connection.request("GET", "/v1/models/net/slow.safetensors")
                far = threads.submit(read_from_far, process)
                while trace.read_text().count("pread64(") < 2:
                    time.sleep(0.01)
                assert web.request("/healthz").status == 200
                assert (
                    web.request("/v1/models/net/ema.safetensors").text
                    == process.file.with_name("ema.safetensors").read_bytes()
                )
            finally:
                os.kill(tracer, signal.SIGKILL)  # the reads go on
            assert connection.getresponse().read() == process.file.read_bytes()
            assert far.result() == process.from_memory
        assert_nothing_is_held(process)


@pytest.mark.parametrize("resume", ["must", "never"])
def test_a_reader_waits_for_a_later_step_without_the_run_being_loaded(tmp_path, resume):
    with training(tmp_path) as process:
        process.client.checkpoint("net")
    process.start()
    try:
        with (
            emad.Client(process.url, timeout=WAIT_SECONDS) as client,
            contextlib.closing(User(tmp_path, os.getuid())) as reader,
        ):
            with pytest.raises(emad.TimeoutError, match="is at step 1"):
                client.view("net", min_step=2, timeout=0.05)
            reader.send("lease", model="net", lease=1, min_step=2, timeout_ms=3_600_000)
            assert reader.ask("hello")["status"] == 0
            assert_nothing_is_held(process)
            with client.trainer("net", process.weights, profiles={"ema": PROFILES["ema"]}, resume=resume) as trainer:
                trainer.push(2, process.weights, wait=True)
                assert reader.hear()["step"] == 2
    finally:
        process.kill()


def test_a_run_that_was_loaded_for_a_reader_of_an_earlier_release_leaves_with_it(tmp_path):
    with training(tmp_path, profiles=PROFILES) as process:
        process.client.checkpoint("net")
    process.start()
    try:
        with contextlib.closing(User(tmp_path, os.getuid(), attach=True)) as reader:
            assert reader.ask("view", model="net")["step"] == 1  # without takes_file
            assert shared_bytes(process) > 0
        deadline = time.monotonic() + 45  # a run that was loaded for anything else stays for a minute
        while shared_bytes(process) > 0:
            assert time.monotonic() < deadline
            time.sleep(0.01)
    finally:
        process.kill()


def test_a_best_version_that_is_loaded_costs_one_slot_while_it_is_read(tmp_path):
    """Local readers of earlier releases have it loaded, as `show` does."""
    with training(tmp_path) as process:
        with process.client.view("net") as view:
            values = view["w"].copy()
            view.score(accuracy=1, lower=False)
        training_bytes = shared_bytes(process)
        process.client.checkpoint("net@1")
        with process.client.view("net", best="accuracy") as view:
            assert numpy.array_equal(view["w"], values)
            assert shared_bytes(process) - training_bytes < 5 * ELEMENTS
        while shared_bytes(process) > training_bytes:
            time.sleep(0.01)

        with process.client.trainer(
            "net@1", {"w": values + 2}, profiles={"ema": PROFILES["ema"]}, resume="must"
        ) as trainer:
            trainer.push(2, {"w": values + 2}, wait=True)
            with process.client.view("net@1") as view:
                assert numpy.array_equal(view["w"], values + 1)


@pytest.mark.long
def test_a_replica_waits_for_rank_0_as_long_as_the_daemon_works(tmp_path):
    import torch.distributed
    from emad._group import copies

    with training(tmp_path, slow_disk(3)) as process:
        with pytest.raises(emad.TimeoutError):
            process.client.checkpoint("net", timeout=0)
        with pytest.raises(emad.TimeoutError, match="has not created or loaded"):
            copies._await_note(process.client, torch.distributed.HashStore(), "never", 1)
        written = process.client.status()["checkpoint"]["writing"]
        assert not written or written[0]["written_bytes"] > FILE_BYTES / 2

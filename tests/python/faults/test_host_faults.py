"""Faults of what is around the daemon and its clients: processes that stand still, clocks that jump, limits on tasks
and processors, paths that are wrong, control groups that kill. Each ends with the average compared with a reference in
float64.
"""

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import numpy as np
import pytest
from conftest import BUILD, PACKAGE, WAIT_SECONDS, DaemonProcess, chance, stand_still

import emad

PROGRAM = os.environ.get("EMAD_DAEMON", str(BUILD / "emad"))
NAME = "run42/net"
DECAY = 0.9
PROFILES = {"ema": f"constant:decay={DECAY}"}
FAKETIME = Path("/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1")


def weights(step):
    """Every element has a value of its own, so that mixtures show."""
    return {"w": np.arange(1, 4097, dtype=np.float64).reshape(64, 64) * step}


class Reference:
    """The average as it must be."""

    def __init__(self):
        self.step, self.scale = 0, 0.0

    def take(self, *steps):
        for step in steps:
            self.step, self.scale = step, DECAY * self.scale + (1 - DECAY) * step

    def check(self, client):
        with client.view(NAME, "ema") as view:
            assert view.step == self.step
            np.testing.assert_allclose(view["w"], weights(self.scale)["w"], rtol=1e-13)
            view.check()


def train(client, reference, count, **options):
    with client.trainer(NAME, weights(0), profiles=PROFILES, **options) as trainer:
        for step in range(reference.step + 1, reference.step + count + 1):
            assert trainer.push(step, weights(step), wait=True).outcome in ("started", "applied")
            reference.take(step)


def train_other(client):
    with client.trainer("other", weights(0), profiles=PROFILES) as trainer:
        assert trainer.push(1, weights(1), wait=True)


@pytest.fixture
def process(tmp_path):
    made = DaemonProcess(tmp_path, "[limits]\nlease-min=100ms\n")
    yield made
    made.kill()


@pytest.fixture
def reference():
    return Reference()


# ---- processes that stand still -------------------------------------------------------------------------------------

STEADY = """
import os, sys, numpy as np, emad
url, name, last = sys.argv[1], sys.argv[2], int(sys.argv[3])
profiles = {"ema": sys.argv[4]}
base = np.arange(1, 4097, dtype=np.float64).reshape(64, 64)
trainer = emad.Client(url, timeout=240).trainer(name, {"w": base * 0}, profiles=profiles)
for step in range(1, last + 1):
    while True:
        try:
            trainer.push(step, {"w": base * step}, wait=step % 2 == 0, timeout=0.1)
            break
        except emad.FencedError:
            sys.exit(3)
        except (emad.TimeoutError, emad.AwayError, emad.BusyError):
            pass
    os.write(1, b".")
trainer.flush(timeout=240)
"""


def steady_trainer(process, last):
    return subprocess.Popen(
        [sys.executable, "-c", STEADY, process.url, NAME, str(last), PROFILES["ema"]],
        env={**os.environ, "PYTHONPATH": str(PACKAGE)},
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        bufsize=0,  # communicate() knows nothing of what a buffer has read ahead
    )


def steps_wait(trainer, count):
    for _ in range(count):
        assert trainer.stdout.read(1) == b"."


@pytest.mark.long
def test_a_trainer_that_stands_still_beyond_its_deadline_doubles_and_loses_nothing(process, reference):
    generator, last = chance(), 4000
    process.start()
    trainer = steady_trainer(process, last)
    steps_wait(trainer, 1)
    for _ in range(6):
        time.sleep(generator.random() * 0.02)
        stand_still(trainer.pid)
        time.sleep(0.15)
        trainer.send_signal(signal.SIGCONT)
    out, errors = trainer.communicate(timeout=WAIT_SECONDS)
    assert trainer.returncode == 0 and len(out) == last - 1, errors
    reference.take(*range(1, last + 1))
    with emad.Client(process.url) as client:
        reference.check(client)


def test_a_trainer_that_stood_still_while_another_took_its_place_is_fenced(process, reference):
    process.start()
    trainer = steady_trainer(process, 1000000)
    steps_wait(trainer, 5)
    stand_still(trainer.pid)
    with emad.Client(process.url) as client:
        with client.trainer(NAME, weights(0), profiles=PROFILES) as successor:
            with client.view(NAME, "ema", min_step=successor.last_step) as view:
                reference.step, reference.scale = view.step, float(view["w"][0, 0])
            trainer.send_signal(signal.SIGCONT)
            for step in range(reference.step + 1, reference.step + 21):
                assert successor.push(step, weights(step), wait=True).outcome == "applied"
                reference.take(step)
            trainer.communicate(timeout=WAIT_SECONDS)
            assert trainer.returncode == 3
            reference.check(client)


@pytest.mark.long
def test_a_daemon_that_stood_still_goes_on_where_it_was(process, reference):
    process.start()
    trainer = steady_trainer(process, 1500)
    steps_wait(trainer, 1)
    for _ in range(4):
        process.signal(signal.SIGSTOP)
        time.sleep(0.25)
        process.signal(signal.SIGCONT)
        time.sleep(0.01)
    _, errors = trainer.communicate(timeout=WAIT_SECONDS)
    assert trainer.returncode == 0, errors
    reference.take(*range(1, 1501))
    with emad.Client(process.url) as client:
        reference.check(client)


# ---- warnings of the end ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU], ids=lambda number: number.name)
def test_a_warning_of_the_end_brings_all_models_to_disk_and_work_goes_on(process, reference, number):
    process.start()
    with emad.Client(process.url) as client:
        train(client, reference, 20)
        process.signal(number)
        deadline = time.monotonic() + WAIT_SECONDS
        while client.show(NAME)["checkpoint"]["step"] != 20:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        saved = Reference()
        saved.step, saved.scale = reference.step, reference.scale
        with client.trainer(NAME, weights(0), profiles=PROFILES) as trainer:  # closing it before the kill would write the run
            for step in range(21, 26):
                assert trainer.push(step, weights(step), wait=True).outcome == "applied"
                reference.take(step)
            reference.check(client)
            process.logged(number.name)
            process.kill()
    process.start()
    with emad.Client(process.url) as client:
        saved.check(client)
    # Such a signal does not disturb a daemon that is ending.
    process.signal(signal.SIGTERM)
    process.signal(number)
    assert process.stop() == 0


# ---- clocks ---------------------------------------------------------------------------------------------------------


@pytest.mark.skipif(not FAKETIME.exists(), reason="needs libfaketime")
def test_a_clock_that_jumps_changes_nothing(tmp_path, reference):
    clock = tmp_path / "clock"
    faked = {
        "LD_PRELOAD": FAKETIME,
        "FAKETIME_TIMESTAMP_FILE": clock,
        "FAKETIME_NO_CACHE": 1,
        "FAKETIME_DONT_FAKE_MONOTONIC": 1,
        "FAKETIME_FORCE_MONOTONIC_FIX": 0,  # otherwise waits by the monotonic clock end at once
    }
    under = ["env", *(f"{key}={value}" for key, value in faked.items())]

    def set_clock(jump):
        """Replaces the file in one step, because libfaketime ends a daemon that reads an empty one."""
        (tmp_path / "next").write_text(jump + "\n")
        (tmp_path / "next").replace(clock)

    process = DaemonProcess(tmp_path, "[limits]\nlease-min=100ms\n[checkpoint]\ncheckpoint-updates=3\n")
    set_clock("+0")
    process.start(under=under)
    try:
        with emad.Client(process.url) as client:
            for jump in ("+30d", "-30d", "-19000d", "+3000d"):
                set_clock(jump)
                train(client, reference, 5)
                reference.check(client)
                client.checkpoint(NAME)
                written_s = client.show(NAME)["checkpoint"]["written_us"] / 1e6
                assert abs(written_s - time.time() - 86400 * int(jump[:-1])) < 600
                # A wait takes its time, not as long as the clock has jumped.
                begun = time.monotonic()
                with pytest.raises(emad.TimeoutError):
                    client.view(NAME, "ema", min_step=reference.step + 1, timeout=0.1)
                assert time.monotonic() - begun > 0.09
            assert client.status()["counters"]["apply_us"] < 60e6
        # The newest checkpoint is found, whatever the clock said when each was written.
        for jump in ("-30d", "+30d"):
            process.kill()
            set_clock(jump)
            process.start(under=under)
            with emad.Client(process.url) as client:
                reference.check(client)
                train(client, reference, 4)
                client.checkpoint(NAME)
    finally:
        process.kill()


# ---- limits on tasks and processors ---------------------------------------------------------------------------------

# A limit on tasks counts all that its user runs, and other tests beside this one may run something as nobody.
STRANGER = 200_000 + os.getpid()
LEAST = 3  # tasks without which nothing at all can be started


def as_stranger(directory, program, *limits):
    """A command that starts a copy of a program as another user: root has no limit on tasks. That user may not read the source tree."""
    copy = directory / Path(program).name
    if not copy.exists():
        shutil.copy2(program, copy)
    return ["prlimit", *limits, "setpriv", f"--reuid={STRANGER}", f"--regid={STRANGER}", "--clear-groups", copy]


needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to be somebody else")


@pytest.fixture
def theirs():
    """A directory that belongs to STRANGER, in a place that he can reach."""
    with tempfile.TemporaryDirectory(prefix="emad-test-", dir="/tmp") as directory:
        os.chown(directory, STRANGER, STRANGER)
        yield Path(directory)


@needs_root
def test_a_daemon_without_room_for_its_threads_says_so(theirs):
    for tasks in range(1, 200):
        started = subprocess.Popen(
            [*as_stranger(theirs, PROGRAM, f"--nproc={tasks}"), "--runtime-dir", theirs / "run", "--state-dir", theirs],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        said = ""
        while "serves at" not in said and (line := started.stdout.readline()):
            said += line
        if "serves at" in said:
            break
        started.wait(timeout=WAIT_SECONDS)
        assert started.returncode == 71 and "raise the thread limit" in said, (tasks, started.returncode, said)
    # With just enough tasks the daemon works, and ends as it should.
    with emad.Client(f"ipc://{theirs}/run/emad.sock") as client:
        reference = Reference()
        train(client, reference, 10)
        client.checkpoint(NAME)
        reference.check(client)
    started.terminate()
    rest, _ = started.communicate(timeout=WAIT_SECONDS)
    assert started.returncode == 0, rest


@needs_root
def test_a_client_without_room_for_its_threads_says_so(theirs, emactl):
    absent = f"ipc://{theirs}/emad.sock"
    for tasks in range(LEAST, 200):
        asked = subprocess.run(
            [*as_stranger(theirs, emactl, f"--nproc={tasks}"), "--socket", absent, "ping", "--timeout", "0.1"],
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
        )
        if "no daemon answers" in asked.stderr:
            break
        assert asked.returncode == 75 and "ulimit -u" in asked.stderr, (tasks, asked)
    else:
        pytest.fail("it never got as far as the socket")


def test_one_processor_that_others_want_too_is_enough(process, reference):
    one = str(min(os.sched_getaffinity(0)))
    burner = ["taskset", "-c", one, sys.executable, "-c", "while True: pass"]
    burners = [subprocess.Popen(burner) for _ in range(3)]
    try:
        process.start(under=["taskset", "-c", one])
        with emad.Client(process.url) as client:
            assert client.status()["workers"] == 1
            train(client, reference, 30)
            reference.check(client)
            client.checkpoint(NAME)
            process.kill()
        process.start(under=["taskset", "-c", one])
        with emad.Client(process.url) as client:
            reference.check(client)
    finally:
        for burning in burners:
            burning.kill()
            burning.wait()


# ---- paths ----------------------------------------------------------------------------------------------------------


def run_to_end(*arguments):
    """The exit status of a daemon that ends by itself, and what it said."""
    done = subprocess.run([*arguments], capture_output=True, text=True, timeout=WAIT_SECONDS, env={**os.environ, "NOTIFY_SOCKET": ""})
    return done.returncode, done.stderr + done.stdout


@needs_root
@pytest.mark.parametrize("option", ["config", "runtime-dir", "segments-dir", "token-file", "tls-key", "http-token-file"])
def test_a_path_without_permission_is_named(theirs, option):
    closed = theirs / "closed"
    closed.mkdir(mode=0o700)
    (closed / "file").write_text("")
    path = closed / ("file" if "dir" not in option else "inner")
    others = {
        "tls-key": ["--listen", "tls+tcp://127.0.0.1:7475", "--tls-certificate", closed / "file"],
        "http-token-file": ["--http-listen", "127.0.0.1:0"],
        "token-file": ["--listen", "tcp://127.0.0.1:7475"],
    }
    arguments = [f"--{option}", path, *others.get(option, [])]
    if option != "runtime-dir":
        arguments += ["--runtime-dir", theirs / "run"]
    status, said = run_to_end(*as_stranger(theirs, PROGRAM), *arguments)
    assert status == 77 and str(closed) in said and "ermission denied" in said, (status, said)
    assert not (theirs / "run").exists() or not list((theirs / "run").iterdir())


@needs_root
@pytest.mark.parametrize("where", ["state", "state/checkpoints", "state/checkpoints/run42%net"])
@pytest.mark.long
def test_an_average_on_disk_that_cannot_be_read_never_begins_anew(theirs, where, reference):
    closed = theirs / where
    state = theirs / "state"
    state.mkdir()
    os.chown(state, STRANGER, STRANGER)
    process = DaemonProcess(theirs)
    under = as_stranger(theirs, PROGRAM)[:-1]
    process.start(state, under=under)
    try:
        with emad.Client(process.url) as client:
            train(client, reference, 20)
        assert process.stop() == 0
        closed.chmod(0)
        process.start(state, under=under)
        with emad.Client(process.url) as client:
            with pytest.raises(emad.BusyError, match=f"'{NAME}' .*on disk.*ermission denied.*tries again"):
                client.trainer(NAME, weights(0), profiles=PROFILES)
            process.logged(f"'{NAME}'")
            # Other models are trained as ever.
            if closed.name == "run42%net":
                train_other(client)
            closed.chmod(0o700)
            train(client, reference, 5)
            client.checkpoint(NAME)
            reference.check(client)
        process.kill()
        process.start(state, under=under)
        with emad.Client(process.url) as client:
            reference.check(client)
            assert client.status()["left_on_disk"] == []
        assert [entry.name for entry in (state / "checkpoints").iterdir() if "old" in entry.name] == []
    finally:
        process.kill()


@pytest.mark.parametrize("name", ["emad.sock", "attach.sock", "emad.pid"])
def test_what_lies_where_a_socket_or_pid_must_be_is_named_and_left(tmp_path, name):
    runtime = tmp_path / "run"
    runtime.mkdir()
    lies = runtime / name
    lies.mkdir()
    (lies / "precious").write_text("precious")
    status, said = run_to_end(PROGRAM, "--runtime-dir", runtime, "--state-dir", tmp_path)
    assert status in (69, 71) and name in said, (status, said)
    assert (lies / "precious").read_text() == "precious"


@pytest.mark.parametrize("name", ["emad.sock", "attach.sock"])
def test_a_file_in_place_of_a_socket_is_no_obstacle_or_named(tmp_path, name):
    (tmp_path / name).write_text("precious")
    process = DaemonProcess(tmp_path)
    try:
        process.start()
    except RuntimeError as error:
        assert name in str(error)
        assert (tmp_path / name).read_text() == "precious"
    else:
        with emad.Client(process.url) as client:
            train(client, Reference(), 1)
    finally:
        process.kill()


class Bare:
    """A daemon that makes its runtime directory itself."""

    def __init__(self, runtime, *options, under=()):
        self.url = f"ipc://{runtime}/emad.sock"
        self.process = subprocess.Popen([*under, PROGRAM, "--runtime-dir", runtime, *options], stderr=subprocess.DEVNULL)

    def pid(self):
        """The process ID of the daemon that answers in this directory."""
        with emad.Client(self.url, timeout=WAIT_SECONDS) as client:
            return client.status()["pid"]

    def end(self):
        self.process.terminate()
        return self.process.wait(WAIT_SECONDS)


@pytest.fixture
def bare(tmp_path):
    started = []

    def start(*options, under=()):
        started.append(Bare(tmp_path / "run", *options, under=under))
        return started[-1]

    yield start
    for daemon in started:
        daemon.process.kill()
        daemon.process.wait()


def modes_in(folder):
    """The mode of each file by its name; None while one of them is being renamed, or the folder is gone."""
    try:
        return {entry.name: entry.stat().st_mode for entry in folder.iterdir()}
    except FileNotFoundError:
        return None


@pytest.mark.parametrize("gone", [["emad.sock"], ["attach.sock"], ["emad.pid"], None], ids=lambda gone: str(gone and gone[0]))
@pytest.mark.long
@pytest.mark.quick("None")
def test_what_a_cleaner_takes_from_the_runtime_directory_is_made_again(bare, tmp_path, reference, gone):
    runtime = tmp_path / "run"
    daemon = bare()
    daemon.pid()
    there = modes_in(runtime)
    with emad.Client(daemon.url) as client:
        train(client, reference, 3)
        if gone is None:
            # Renamed first, because rmtree() would stumble over files that the daemon makes again meanwhile.
            shutil.rmtree(runtime.rename(tmp_path / "gone"))
        else:
            (runtime / gone[0]).unlink()
        deadline = time.monotonic() + WAIT_SECONDS
        while modes_in(runtime) != there:
            assert time.monotonic() < deadline
            time.sleep(0.01)
        train(client, reference, 3)
    with emad.Client(daemon.url) as client:
        train(client, reference, 3)
        reference.check(client)
    assert daemon.end() == 0
    assert list(runtime.iterdir()) == []


def test_a_daemon_that_ends_leaves_the_sockets_of_its_successor(bare, tmp_path):
    first = bare()
    assert first.pid() == first.process.pid
    stand_still(first.process.pid)  # otherwise the first daemon would make its sockets again
    shutil.rmtree(tmp_path / "run")
    second = bare()
    assert second.pid() == second.process.pid
    first.process.send_signal(signal.SIGCONT)
    assert first.end() == 0
    assert second.pid() == second.process.pid
    assert second.end() == 0


@pytest.mark.parametrize("mode", [0o666, 0o660])
def test_a_umask_shuts_nobody_out_whom_the_socket_mode_lets_in(bare, tmp_path, mode):
    daemon = bare("--socket-mode", f"{mode:04o}", under=["sh", "-c", 'umask 077; exec "$@"', "sh"])
    daemon.pid()
    assert (tmp_path / "run").stat().st_mode & 0o777 == 0o755
    for name in ("emad.sock", "attach.sock"):
        assert (tmp_path / "run" / name).stat().st_mode & 0o777 == mode


@pytest.mark.parametrize("closed", [[0], [1], [2], [0, 1, 2]], ids=str)
def test_it_starts_and_ends_without_standard_streams(bare, reference, closed):
    daemon = bare(under=["sh", "-c", f'exec "$@" {" ".join(f"{number}>&-" for number in closed)}', "sh"])
    with emad.Client(daemon.url, timeout=WAIT_SECONDS) as client:
        pid = client.status()["pid"]
        train(client, reference, 3)
        reference.check(client)
    # No other file has got the numbers of the closed ones.
    assert {os.readlink(f"/proc/{pid}/fd/{number}") for number in closed} == {"/dev/null"}
    assert daemon.end() == 0


# ---- causes that are not what they look like --------------------------------------------------------------------------


def limited(limit):
    return ["sh", "-c", f'ulimit {limit}; exec "$@"', "sh"]


@pytest.mark.parametrize(
    "under, says",
    [
        (["strace", "-D", "-f", "-qq", "-o", "/dev/null", "-e", "inject=memfd_create:error=EPERM"], "forbids memfd"),
        (limited("-f 8"), "ulimit -f"),
        (["unshare", "-m", "sh", "-c", 'mount -t tmpfs none /proc; exec "$@"', "sh"], "/proc is missing"),
    ],
    ids=["container", "file size", "proc"],
)
def test_a_model_that_cannot_be_kept_is_told_why(bare, under, says):
    if subprocess.run([*under, "true"], capture_output=True).returncode != 0:
        pytest.skip(f"needs {under[0]} to work")
    daemon = bare(under=under)
    with emad.Client(daemon.url, timeout=WAIT_SECONDS) as client:
        with pytest.raises(emad.Error, match=says):
            client.trainer(NAME, weights(0), profiles=PROFILES)


def test_a_limit_on_addresses_is_not_taken_for_one_on_tasks(tmp_path):
    status, said = run_to_end(*limited("-v 60000"), PROGRAM, "--runtime-dir", tmp_path / "run")
    assert status == 71 and "ulimit -v" in said and "TasksMax" not in said, (status, said)


@needs_root
def test_whoever_comes_second_into_a_runtime_directory_gets_a_way_out(theirs, bare, tmp_path):
    daemon = bare()
    daemon.pid()
    here = [PROGRAM, "--runtime-dir", tmp_path / "run"]
    status, said = run_to_end(*here)
    assert status == 69 and f"used by another emad, pid {daemon.process.pid}: stop it" in said, (status, said)
    status, said = run_to_end("unshare", "-p", "-f", "--mount-proc", *here)
    assert status == 69 and "in another container" in said and "--runtime-dir" in said, (status, said)
    # A directory of root's in a folder that others may look into, and in one that they may not.
    for mode in (0o755, 0o700):
        taken = theirs / f"{mode:o}" / "run"
        taken.mkdir(parents=True)
        taken.parent.chmod(mode)
        status, said = run_to_end(*as_stranger(theirs, PROGRAM), "--runtime-dir", taken)
        assert status == 77 and "choose" in said and "--runtime-dir" in said, (status, said)


# ---- control groups -------------------------------------------------------------------------------------------------

HOG = """
import mmap, sys
memory = mmap.mmap(-1, 1 << 30)
for at in range(0, 1 << 30, 4096):
    memory[at] = 1
"""


class Group:
    """A control group with a limit on memory."""

    def __init__(self, folder, limit, bytes_max):
        self.folder = folder
        (folder / limit).write_text(str(bytes_max))
        self.under = ["sh", "-c", f'echo $$ >{folder}/cgroup.procs && exec "$@"', "sh"]


@pytest.fixture
def grouped():
    """Makes a group with so many bytes, of whichever version there is."""
    made = []

    def make(bytes_max):
        for root, limit in (("/sys/fs/cgroup/memory", "memory.limit_in_bytes"), ("/sys/fs/cgroup", "memory.max")):
            folder = Path(root) / f"emad-test-{os.getpid()}"
            try:
                folder.mkdir()
            except OSError:
                continue
            made.append(folder)
            if (folder / limit).exists():
                return Group(folder, limit, bytes_max)
        pytest.skip("no control group with a limit on memory can be made here")

    yield make
    for folder in made:
        due = time.monotonic() + WAIT_SECONDS
        while folder.exists() and time.monotonic() < due:
            try:
                folder.rmdir()
            except OSError:  # its last process is not quite gone
                time.sleep(0.01)


def test_what_a_control_group_has_no_room_for_is_refused(tmp_path, grouped, reference):
    process = DaemonProcess(tmp_path)
    process.start(under=grouped(96 << 20).under)
    try:
        process.logged("at most 0.1 GiB of shared memory")
        with emad.Client(process.url) as client:
            train(client, reference, 3)
            with pytest.raises(
                emad.OutOfMemoryError, match=r"needs \d+ bytes .*, but only \d+ of \d{8} \(memory-max\) are left"
            ):
                client.trainer("large", {"w": np.zeros(16 << 20, np.float32)})
            train(client, reference, 3)
            reference.check(client)
        assert process.stop() == 0
    finally:
        process.kill()


@pytest.mark.parametrize("is_there", [False, True])
def test_a_control_group_without_room_for_the_first_step_refuses_the_training(tmp_path, grouped, is_there):
    """What an optimizer of PyTorch's keeps is certain. What another one may keep is a warning."""
    torch = pytest.importorskip("torch")
    pytest.importorskip("emad.torch")
    process = DaemonProcess(tmp_path)
    model = torch.nn.Linear(4096, 4096, bias=False)
    if is_there:  # an average of an earlier training, which had more memory
        process.start()
        with emad.torch.ModelEMA(model, name="net", url=process.url) as ema:
            ema.update(model)
            ema.flush()
        assert process.stop() == 0
    process.start(under=grouped(450 << 20).under)

    class Lion(torch.optim.Optimizer):
        def __init__(self, parameters):
            super().__init__(parameters, {"betas": (0.9, 0.99)})

    try:
        with emad.Client(process.url) as client:
            with pytest.raises(
                emad.OutOfMemoryError, match=r"together need \d+ MB, but only \d+ MB are left in this container"
            ):
                emad.torch.ModelEMA(model, optimizer=torch.optim.Adam(model.parameters()), name="net", client=client)
            assert is_there or not client.list()["models"]
            with pytest.warns(
                RuntimeWarning,
                match=r"may run out of memory in its first step.* together need \d+ MB, but only \d+ MB are left",
            ):
                ema = emad.torch.ModelEMA(model, optimizer=Lion(model.parameters()), name="net", client=client)
            ema.update(model)
            ema.flush()
            ema.close()
        assert process.stop() == 0
    finally:
        process.kill()


def test_a_control_group_that_kills_the_daemon_takes_nothing_that_was_on_disk(tmp_path, grouped, reference):
    process = DaemonProcess(tmp_path)
    group = grouped(128 << 20)
    process.start(under=group.under)
    try:
        with emad.Client(process.url) as client:
            train(client, reference, 5)
            client.checkpoint(NAME)
        Path(f"/proc/{process.process.pid}/oom_score_adj").write_text("1000")
        subprocess.run([*group.under, sys.executable, "-c", HOG], capture_output=True, timeout=WAIT_SECONDS)
        assert process.process.wait(WAIT_SECONDS) == -signal.SIGKILL
        process.start(under=group.under)
        with emad.Client(process.url) as client:
            reference.check(client)
            train(client, reference, 5)
            reference.check(client)
    finally:
        process.kill()


# ---- other settings, other models -----------------------------------------------------------------------------------


@pytest.mark.parametrize("settings", ["slots=2", "slots=8", "models-max=1", "memory-max=1M", "stages=4"])
def test_a_restart_with_other_settings_loses_nothing(tmp_path, reference, settings):
    process = DaemonProcess(tmp_path)
    try:
        process.start()
        with emad.Client(process.url) as client:
            train(client, reference, 10)
            with client.trainer("other", {"v": np.zeros(300000)}) as trainer:
                trainer.push(1, {"v": np.ones(300000)}, wait=True)
            client.checkpoint()
        process.kill()
        process.configuration.write_text(f"[limits]\n{settings}\n")
        process.start()
        with emad.Client(process.url) as client:
            there = sorted(model["model"] for model in client.list()["models"])
            assert there == ["other", NAME]
            train(client, reference, 3)
            reference.check(client)
        assert process.stop() == 0
        # With the earlier settings all models are there again.
        process.configuration.write_text("")
        process.start()
        with emad.Client(process.url) as client:
            assert sorted(model["model"] for model in client.list()["models"]) == ["other", NAME]
            reference.check(client)
    finally:
        process.kill()

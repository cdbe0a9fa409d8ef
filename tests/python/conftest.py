"""Fixtures: one real daemon for the session in a directory of its own, and clients of it.

The programs are those of build/$BUILD. support/account.py decides which variables the tests inherit.
"""

import faulthandler
import gc
import http.client
import json
import os
import pty
import random
import re
import select
import signal
import socket
import subprocess
import sys
import time
import types
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PACKAGE = ROOT / "client" / "python"
TESTS = ROOT / "tests" / "python"
SUPPORT = TESTS / "support"
# Tests import helpers, and each other, by file name alone, so file names are unique across the folders.
FOLDERS = sorted({str(file.parent) for file in TESTS.glob("*/test_*.py")} | {str(SUPPORT)})
# The PYTHONPATH of a child process that imports the same.
IMPORT_PATH = os.pathsep.join([str(PACKAGE), str(TESTS), *FOLDERS])
BUILD = ROOT / "build" / os.environ.get("BUILD", "release")
# As in the Makefile, a compiler's warnings are errors only in CI.
WERROR = "-Werror" if os.environ.get("WERROR") == "1" else "-Wno-error"
# How long a test waits for what must come: so long that only what never comes is late. With less time a test would fail because
# the machine is slow or busy.
WAIT_SECONDS = 240

sys.path[:0] = [str(PACKAGE), *FOLDERS]
os.environ.setdefault("PYTHONPATH", str(PACKAGE))  # for the programs that tests start
os.environ.setdefault("OMP_NUM_THREADS", "1")  # the models are small, and torch's threads wait busily for each other

import account
import emad
from pidfd import pidfd_open

# How long a call may take where a test names no timeout: the disk, too, may be busy with other tests.
emad.Client.__init__.__defaults__ = (None, float(WAIT_SECONDS))
cpu_count = emad._library.cpu_count  # the machine's own


def pytest_configure(config):
    # The tests of the service run as a user whom they have made, with the programs that they have installed.
    if not account.is_isolated() and not SERVICE:
        capture = config.pluginmanager.getplugin("capturemanager")
        if capture:
            capture.stop_global_capturing()  # gives the terminal back
        account.restart_isolated("-m", "pytest", *config.invocation_params.args)
    # Many tests need a background copy, and so an idle CPU, whatever the machine has. ema/test_idle_cpu.py takes it
    # away. The benchmarks import this file too, and must count the real CPUs.
    emad._library.cpu_count = lambda: sys.maxsize
    # A program that a shell starts in the background ignores SIGINT, and passes that on to whatever it starts.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    config.addinivalue_line("markers", "sweep: takes a sample, and everything with EMAD_TEST_ALL=1 (`make check-faults`)")
    config.addinivalue_line("markers", "kill: the same in `make check-kill`")
    config.addinivalue_line("markers", "network: cuts the network for longer in `make check-network`")
    config.addinivalue_line("markers", "long: left out of `make check`; all of them run in `make check-long`")
    config.addinivalue_line("markers", "quick(*ids): `make check` runs this long test too, or only these cases of it")


# Where several processes share the files out, these come first, so that none of them is still running alone at the end.
LONGEST_FILES = (
    "test_resume_matrix.py",
    "test_wheel.py", "test_nodes_network.py", "test_new_layout.py", "test_host_faults.py", "test_troubles.py", "test_survival.py",
    "test_nodes_training.py", "test_shards.py", "test_killed_ranks.py", "test_page.py", "test_emactl.py", "test_network.py",
    "test_kill_sweep.py", "test_bad_network.py", "test_http.py", "test_top.py", "test_publish.py",
)


def turn(file: Path) -> int:
    # PyTorch's first backward pass starts a thread for each device, so that the simulated one must be there by then.
    if file.name.startswith(("test_device", "test_reader_waits")):
        return -1
    return LONGEST_FILES.index(file.name) if file.name in LONGEST_FILES else len(LONGEST_FILES)


CLAIMS = os.environ.get("EMAD_TEST_CLAIMS")
SWEEPS_WHOLE = os.environ.get("EMAD_TEST_ALL") == "1"
LONG_PART = 0 if "long" in os.environ.get("EMAD_TEST_WITHOUT", "").split(",") else 1 / 50


def is_only_long(item) -> bool:
    quick = item.get_closest_marker("quick")
    is_quick = quick is not None and (not quick.args or item.callspec.id in quick.args)
    return item.get_closest_marker("long") is not None and not is_quick


def pytest_collection_modifyitems(config, items):
    long = list(filter(is_only_long, items))
    if long and CLAIMS and not SWEEPS_WHOLE and config.option.markexpr != "long":
        drawn = chance()
        left_out = [item for item in long if drawn.random() >= LONG_PART]
        items[:] = [item for item in items if item not in left_out]
        config.hook.pytest_deselected(items=left_out)
    items.sort(key=lambda item: turn(item.path))


shared_files = []


class SharedFile(pytest.Module):
    """Where tests/run.py has several pytests share the files out, each takes the next one that nobody has begun, and imports
    no other."""

    is_taken = False

    def collect(self):
        if self.is_taken:
            return super().collect()
        shared_files.append(self)
        return []

    def take(self):
        """The file's tests, or none if another process has begun it. What -k or -m chooses counts as another file."""
        option = self.config.option
        try:
            os.makedirs(f"{CLAIMS}/{self.path}/k={option.keyword},m={option.markexpr}")
        except FileExistsError:
            return []
        self.is_taken = True
        items = list(self.session.genitems(self))
        self.config.hook.pytest_collection_modifyitems(session=self.session, config=self.config, items=items)
        self.session.testscollected += len(items)
        # Each full collection, and each search of the heap, would otherwise walk all that has been imported.
        gc.collect()
        gc.freeze()
        return items


def pytest_pycollect_makemodule(module_path, parent):
    return SharedFile.from_parent(parent, path=module_path) if CLAIMS else None


@pytest.hookimpl(tryfirst=True)
def pytest_runtestloop(session):
    if not CLAIMS:
        return None
    items = (item for file in sorted(shared_files, key=lambda file: turn(file.path)) for item in file.take())
    item = next(items, None)
    while item:
        following = next(items, None)  # pytest asks for it, to know which fixtures are still needed
        item.config.hook.pytest_runtest_protocol(item=item, nextitem=following)
        item = following
    return True


def pytest_sessionfinish(session, exitstatus):
    # With fewer files than processes some get no test, which is no failure. But what -k names must be there.
    if CLAIMS and exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and not session.config.option.keyword:
        session.exitstatus = pytest.ExitCode.OK


# How long a test may take: some wait several times for up to WAIT_SECONDS. A test that takes longer waits for what never comes.
HANG_SECONDS = 4 * WAIT_SECONDS + float(os.environ.get("EMAD_SOAK_SECONDS", "0"))


def restart_hang_timer():
    """Gives the test HANG_SECONDS from now. A long sweep calls this for each of its cases."""
    # The timer repeats, because what a failed test does at its end may hang, too.
    signal.setitimer(signal.ITIMER_REAL, 0 if SWEEPS_WHOLE else HANG_SECONDS, WAIT_SECONDS)


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_setup(item):
    """A test that hangs fails, says where each of its threads is, and lets the others go on."""

    def fail(_signal, _frame):
        faulthandler.dump_traceback(sys.__stderr__)
        pytest.fail(f"{item.name} hung: it took longer than {HANG_SECONDS:g} s")

    former = signal.signal(signal.SIGALRM, fail)
    restart_hang_timer()
    yield
    signal.setitimer(signal.ITIMER_REAL, 0)
    signal.signal(signal.SIGALRM, former)


pytest_runtest_call = pytest_runtest_teardown = pytest_runtest_setup


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item):
    """Before 2.8, PyTorch's own FSDP2 fails in its first forward pass on a CPU. Ranks show that in their output."""
    report = yield
    if report.failed and "'Stream' object has no attribute 'record_event'" in report.longreprtext:
        import torch

        if torch.__version__ < (2, 8):
            report.outcome, report.longrepr = "skipped", (str(item.path), 0, "this PyTorch has no FSDP2 on a CPU")
    return report


def pytest_unconfigure():
    """A test that failed may have left a thread that never ends, and Python would wait for it."""
    faulthandler.dump_traceback_later(WAIT_SECONDS, exit=True, file=sys.__stderr__)


def chance():
    """Random numbers that follow from the base seed and the test's name. EMAD_TEST_SEED repeats those of a test."""
    base, test = os.environ.get("EMAD_TEST_BASE_SEED"), os.environ.get("PYTEST_CURRENT_TEST", "")
    drawn = random.Random(f"{base} {test}" if base else None).randrange(1 << 32)
    seed = os.environ.get("EMAD_TEST_SEED") or str(drawn)
    print(f"EMAD_TEST_SEED={seed}")
    return random.Random(seed)


def sampled(places, count):
    """`count` places of a sweep, drawn by chance and in their order, or all of them (EMAD_TEST_ALL=1)."""
    places = list(places)
    if SWEEPS_WHOLE or len(places) <= count:
        return places
    return [places[i] for i in sorted(chance().sample(range(len(places)), count))]


def in_time(ask):
    """What ask() returns. A call with a short timeout may be late on a busy machine, and is then repeated."""
    due = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return ask()
        except emad.TimeoutError:
            if time.monotonic() >= due:
                raise


def told(ask, sentence, seconds=0.2):
    """The error of ask(SECONDS) with this sentence. On a busy machine the time may be too short for it: then ask() gets more."""
    while True:
        with pytest.raises(emad.Error) as error:
            ask(seconds)
        if re.search(sentence, str(error.value)):
            return error.value
        assert seconds < WAIT_SECONDS, error.value
        seconds *= 4


def wait_gone(pid):
    """Waits until a process has ended, which may be anybody's child."""
    try:
        process = pidfd_open(pid)
    except ProcessLookupError:
        return
    ended, _, _ = select.select([process], [], [], WAIT_SECONDS)
    os.close(process)
    assert ended, f"process {pid} is still there"


def goes_on(thread):
    """Whether a thread is neither stopped nor at its end."""
    try:
        return (thread / "stat").read_text().rpartition(")")[2].split()[0] not in "TZX"
    except (FileNotFoundError, ProcessLookupError):
        return False


def stand_still(pid):
    """Stops a process, and waits until all its threads stand still: they go on until the one that gets the signal has a processor."""
    os.kill(pid, signal.SIGSTOP)
    due = time.monotonic() + WAIT_SECONDS
    while any(map(goes_on, Path(f"/proc/{pid}/task").glob("*"))):
        assert time.monotonic() < due, f"process {pid} goes on"
        time.sleep(0.001)


def strace_works():
    try:
        return subprocess.run(["strace", "-qq", "-o", "/dev/null", "true"], capture_output=True).returncode == 0
    except OSError:
        return False


class DaemonProcess:
    """A daemon in a directory: it may be killed and started again there."""

    def __init__(self, directory: Path, settings: str = ""):
        self.directory = directory
        self.configuration = directory / "emad.conf"
        self.configuration.write_text(settings)
        self.url = f"ipc://{directory}/emad.sock"
        self.process = None
        self.log_begin = 0  # where the log of the latest start begins

    def start(self, state=None, under=()) -> None:
        """state: the state directory instead of that beside the sockets; "": none. under: a program that starts it."""
        program = os.environ.get("EMAD_DAEMON", str(BUILD / "emad"))
        notify = self.directory / "notify"
        if state is None:
            state = self.directory / "state"
            state.mkdir(exist_ok=True)
        notify.unlink(missing_ok=True)
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as ready:
            ready.bind(str(notify))
            notify.chmod(0o777)  # the daemon may run as another user
            environment = {**os.environ, "NOTIFY_SOCKET": str(notify)}
            environment.pop("EMAD_SOCKET", None)
            with open(self.directory / "log", "ab") as log:
                self.log_begin = len(self.log())
                self.process = subprocess.Popen(
                    [*under, program, "--config", self.configuration, "--runtime-dir", self.directory, "--state-dir", state],
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
            self._wait_ready(ready)

    def _wait_ready(self, ready: socket.socket) -> None:
        ended = pidfd_open(self.process.pid)
        deadline = time.monotonic() + WAIT_SECONDS
        try:
            while True:
                # Other notices of the daemon, on its progress or for the watchdog, give it no more time.
                readable, _, _ = select.select([ready, ended], [], [], max(0, deadline - time.monotonic()))
                if ready in readable:
                    if b"READY=1" in ready.recv(65536).split(b"\n"):
                        return
                    if time.monotonic() < deadline:
                        continue
                what = "ended" if ended in readable else f"was not ready in {WAIT_SECONDS} s"
                self.kill()
                raise RuntimeError(f"the daemon {what}: {self.log()}")
        finally:
            os.close(ended)

    def log(self) -> str:
        return (self.directory / "log").read_text(errors="replace")

    def logged(self, text: str, count: int = 1) -> None:
        """Waits until the text is in the log `count` times. A thread of its own writes the log, so that answers may come before."""
        due = time.monotonic() + WAIT_SECONDS
        while self.log().count(text) < count:
            assert time.monotonic() < due, f"not in the log: {text}\n{self.log()}"
            time.sleep(0.01)

    def said(self, pattern: str) -> re.Match:
        """Waits for what matches in the log since the latest start."""
        due = time.monotonic() + WAIT_SECONDS
        while not (found := re.search(pattern, self.log()[self.log_begin :])):
            assert time.monotonic() < due, f"not in the log: {pattern}\n{self.log()}"
            time.sleep(0.01)
        return found

    def signal(self, number: int) -> None:
        if number == signal.SIGSTOP:
            stand_still(self.process.pid)
        else:
            self.process.send_signal(number)

    def kill(self) -> None:
        if self.process is not None:
            self.process.kill()
            self.process.wait()

    def stop(self) -> int:
        """Ends the daemon by SIGTERM. Returns its exit status."""
        self.process.send_signal(signal.SIGCONT)
        self.process.terminate()
        try:
            return self.process.wait(WAIT_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
            raise


# tests/systemd/ordinary_users.py runs the tests of the guides against the service, on a host of its own.
SERVICE = types.SimpleNamespace(url="ipc:///run/emad/emad.sock") if os.environ.get("EMAD_TEST_SERVICE") else None


@pytest.fixture(autouse=bool(SERVICE))
def no_earlier_runs():
    """The guides use the same names again. The other user's run stays."""
    assert Path("/run/systemd/container").read_text() == "emad-test\n", "this would remove the runs of a real host"
    subprocess.run("emactl list --quiet | grep -v ^bob/ | xargs -r emactl remove", shell=True, check=True)


@pytest.fixture(scope="session")
def daemon(tmp_path_factory):
    if SERVICE:
        yield SERVICE
        return
    # The tests leave their models behind.
    process = DaemonProcess(tmp_path_factory.mktemp("emad"), "[limits]\nmodels-max=10000\n")
    process.start()
    yield process
    assert process.process.poll() is None, f"the daemon died during the tests: {process.log()}"
    assert process.stop() == 0


@pytest.fixture(scope="session")
def emactl():
    """The tool's path."""
    return Path(os.environ.get("EMACTL", BUILD / "emactl"))


@pytest.fixture
def run(emactl, daemon):
    """Runs emactl to its end with the daemon, or the one at url. Returns the finished process. Further names go into its environment."""

    def run_tool(*arguments, url=daemon.url, text=True, cwd=None, **environment):
        return subprocess.run(
            [emactl, *map(str, arguments)], capture_output=True, text=text, timeout=WAIT_SECONDS, check=False, cwd=cwd,
            stdin=subprocess.DEVNULL, env={**os.environ, "EMAD_SOCKET": url, **environment},
        )  # fmt: skip

    return run_tool


@pytest.fixture
def own_daemon(tmp_path):
    """A daemon that the test may kill."""
    if SERVICE:
        yield SERVICE
        return
    process = DaemonProcess(tmp_path, "[limits]\nlease-min=100ms\n")
    process.start()
    yield process
    process.kill()


@pytest.fixture
def whole_waits(monkeypatch):
    """For a call that must outlast a restart. Other tests give up on an absent daemon after a second."""
    monkeypatch.delenv("EMAD_TEST_ABSENT_MS")


@pytest.fixture
def client(daemon):
    with emad.Client(daemon.url) as opened:
        yield opened


@pytest.fixture
def one_process():
    """torch.distributed with this process alone."""
    import torch

    if not torch.distributed.is_available() or not torch.distributed.is_gloo_available():
        pytest.skip("this torch has no gloo")
    torch.distributed.init_process_group("gloo", store=torch.distributed.HashStore(), rank=0, world_size=1)
    yield
    torch.distributed.destroy_process_group()


@pytest.fixture
def model():
    """A small model with parameters and buffers, the same in each test."""
    import torch
    from models import WithBuffers

    torch.manual_seed(0)
    return WithBuffers()


names_given = {}  # how often; tests of different files may have the same name, and they share a daemon


@pytest.fixture
def name(request):
    """A model name of the test's own."""
    wanted = re.sub(r"[^A-Za-z0-9._-]+", "-", request.node.name).strip("-.")[:150]
    count = names_given[wanted] = names_given.get(wanted, 0) + 1
    return wanted if count == 1 else f"{wanted}.{count}"


@pytest.fixture
def run_python(daemon):
    """Runs a program with the package on its path and the daemon in EMAD_SOCKET; returns the finished process."""

    def run(program: str, *arguments: str, timeout: float = WAIT_SECONDS, python: str = sys.executable, **environment: str):
        return subprocess.run(
            [python, "-c", program, *arguments],
            env={**os.environ, "PYTHONPATH": IMPORT_PATH, "EMAD_SOCKET": daemon.url, **environment},
            capture_output=True,
            text=True,
            timeout=timeout,
        )

    return run


# ---- HTTP -----------------------------------------------------------------------------------------------------------

def begin_on_terminal(tool, *arguments, environment=None):
    """Starts a tool on a terminal of its own. Returns the process, and the terminal's other end."""
    terminal, theirs = pty.openpty()
    process = subprocess.Popen(
        ["setsid", "--ctty", tool, *map(str, arguments)],  # setsid becomes the tool
        stdin=theirs, stdout=theirs, stderr=theirs, env={**os.environ, "TERM": "xterm", **(environment or {})},
    )  # fmt: skip
    os.close(theirs)
    return process, terminal


def on_terminal(tool, *arguments, environment=None):
    """What the tool prints when both of its outputs are a terminal, and its exit code."""
    process, terminal = begin_on_terminal(tool, *arguments, environment=environment)
    printed = b""
    deadline = time.monotonic() + WAIT_SECONDS
    while time.monotonic() < deadline:
        if not select.select([terminal], [], [], 1)[0]:
            continue
        try:
            chunk = os.read(terminal, 65536)
        except OSError:
            break
        if not chunk:
            break
        printed += chunk
    os.close(terminal)
    return printed.decode(), process.wait(WAIT_SECONDS)


HTTP_SETTINGS = "[http]\nhttp-listen=127.0.0.1:0\n"


def port_of(process: DaemonProcess) -> int:
    return int(process.said(r"HTTP at [\d.]+:(\d+)")[1])


class Web:
    """Requests to a daemon, each on a connection of its own."""

    def __init__(self, process: DaemonProcess):
        self.port = port_of(process)

    def request(self, path: str, method: str = "GET", **headers):
        """The response, its body read."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=WAIT_SECONDS)
        connection.request(method, path, headers={name.replace("_", "-"): value for name, value in headers.items()})
        response = connection.getresponse()
        response.text = response.read()
        connection.close()
        return response

    def json(self, path: str, status: int = 200, **headers):
        response = self.request(path, **headers)
        assert response.status == status, response.text
        assert response.headers["Content-Type"] == "application/json"
        return json.loads(response.text)

    def connect(self) -> socket.socket:
        return socket.create_connection(("127.0.0.1", self.port), timeout=WAIT_SECONDS)


@pytest.fixture(scope="module")
def served(tmp_path_factory):
    """A daemon with HTTP."""
    process = DaemonProcess(tmp_path_factory.mktemp("http"), HTTP_SETTINGS + "[limits]\nslots=3\nlease-min=200ms\n")
    process.start()
    yield process
    assert process.process.poll() is None, process.log()
    assert process.stop() == 0


@pytest.fixture(scope="module")
def web(served):
    return Web(served)


@pytest.fixture(autouse=True)
def no_late_warnings(monkeypatch):
    """An EMA may warn when it is collected. One that a test leaves behind would do so in any later test."""
    checks = []
    if "torch" in sys.modules:
        from emad._adapters.warm_up import WarmUpCheck
        from emad._ema.missing_update import MissingUpdate

        for kind in (MissingUpdate, WarmUpCheck):

            def init(self, *args, original=kind.__init__, **kwargs):
                original(self, *args, **kwargs)
                checks.append(self)

            monkeypatch.setattr(kind, "__init__", init)
    yield
    for check in checks:
        check.cancel()


@pytest.fixture(autouse=True)
def pace_warning(monkeypatch):
    """Turns off the warning about slow steps, which a busy machine would bring in any test. Its own tests override this fixture."""
    monkeypatch.setattr("emad._push.pace._SLOW_WINDOWS", float("inf"))

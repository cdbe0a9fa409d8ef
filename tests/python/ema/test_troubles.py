"""What must not stop a training that is registered: any answer of the daemon, any failure on the way to it."""

import contextlib
import errno
import re
import socket
import struct
import subprocess
import threading
import warnings

import emad.torch
import pytest
import torch
from certificates import Authority
from conftest import WAIT_SECONDS, DaemonProcess, in_time
from emad import _errors
from ports import free_port
from warm_python import warm_python
from wire import HANDSHAKE, pack

CODES = [*_errors._CLASSES, -10024, -19999, *(-number for number in (errno.EIO, errno.EAGAIN, errno.ENOSPC, 4000))]


class Answering:
    """In a daemon's place: gives every request the same answer."""

    def __init__(self, port, greets, version=1):
        self.code, self.answered, self._greets, self._version = 0, 0, greets, version
        self._server = socket.create_server(("127.0.0.1", port))
        self._connections = []
        self._acceptor = threading.Thread(target=self._accept, daemon=True)
        self._acceptor.start()

    def _accept(self):
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._server.accept()
                self._connections.append(connection)
                threading.Thread(target=self._serve, args=(connection,), daemon=True).start()

    def _serve(self, connection):
        with contextlib.suppress(OSError), connection.makefile("rb") as stream:
            assert stream.read(8) == HANDSHAKE
            connection.sendall(b"\0SP\0\0\x31\0\0")
            while size := stream.read(8):
                message = stream.read(struct.unpack(">Q", size)[0])
                answer = pack(self._answer(b"\xa5hello" in message[:64]))
                content = message[:4] + struct.pack(">I", len(answer)) + answer
                connection.sendall(struct.pack(">Q", len(content)) + content)

    def _answer(self, is_hello):
        if is_hello and self._greets:
            return {"status": 0, "v": self._version, "instance": 7}
        self.answered += 1
        return {"status": self.code, "v": self._version, "error": f"answer {self.code}"}

    def close(self):
        # A thread that still waited in accept() would take connections of the next socket with the same number.
        self._server.shutdown(socket.SHUT_RDWR)
        self._acceptor.join()
        for connection in [self._server, *self._connections]:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
            connection.close()


class Training:
    """A model that is trained, and its average."""

    def __init__(self, url, name, asynchronous=True, timeout=WAIT_SECONDS, width=2):
        self.model = torch.nn.Linear(3, width)
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        options = {"name": name, "url": url, "timeout": timeout, "optimizer": self.optimizer if asynchronous else None}
        self.ema = in_time(lambda: emad.torch.ModelEMA(self.model, **options))

    def steps(self, count=3):
        """Trains for some steps. Returns emad's warnings."""
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for _ in range(count):
                self.model(torch.ones(1, 3)).sum().backward()
                self.optimizer.step()
                self.ema.update(self.model)
            self.ema.fence()
        return [str(warning.message) for warning in caught if "emad" in str(warning.message)]


@pytest.fixture
def tcp_daemon(tmp_path):
    port = free_port()
    process = DaemonProcess(tmp_path, f"[network]\nlisten=tcp://127.0.0.1:{port}\nanonymous=push\n")
    process.port, process.tcp = port, f"tcp://127.0.0.1:{port}"
    process.start()
    yield process
    process.kill()


@pytest.mark.long
@pytest.mark.parametrize("greets", [False, True], ids=["every-request", "all-but-hello"])
@pytest.mark.parametrize("asynchronous", [False, True], ids=["synchronous", "asynchronous"])
def test_no_answer_stops_a_training(tcp_daemon, greets, asynchronous):
    trainings = [Training(tcp_daemon.tcp, f"code{-code}", asynchronous, timeout=0.2) for code in CODES]
    for training in trainings:
        training.steps()
        while training.ema._engine.pusher.trouble.warning.is_reported:  # on a busy machine the daemon was late
            training.steps(1)
    tcp_daemon.kill()
    server = Answering(tcp_daemon.port, greets)
    try:
        for code, training in zip(CODES, trainings):
            server.code, server.answered = code, 0
            said = training.steps()
            while not server.answered:  # on a busy machine the server was late
                said += training.steps(1)
            assert len(said) == 1 and "training continues" in said[0], (code, said)
            assert server.answered < 5000, f"code {code} is asked for without a pause"
            server.code = _errors.AwayError.code
            training.ema.close()
    finally:
        server.close()


def test_a_daemon_of_another_protocol_version_does_not_stop_a_training(tcp_daemon):
    training = Training(tcp_daemon.tcp, "net")
    tcp_daemon.kill()
    server = Answering(tcp_daemon.port, greets=True, version=2)
    try:
        said = training.steps()
        assert len(said) == 1 and "protocol version 2" in said[0]
        with pytest.raises(emad.VersionError):
            training.ema.flush(WAIT_SECONDS)
    finally:
        server.close()
    tcp_daemon.start()
    training.steps()
    training.ema.flush(WAIT_SECONDS)
    training.ema.close()


def test_a_daemon_that_never_answers_over_tls_holds_no_training_up(tmp_path, emactl, monkeypatch):
    """It takes connections, and leaves their handshakes open until the end of the test."""
    authority, port = Authority(tmp_path / "authority"), free_port()
    certificate, key = authority.sign("daemon")
    url = f"tls+tcp://localhost:{port}"
    monkeypatch.setenv("EMAD_TLS_CA", str(authority.certificate))
    process = DaemonProcess(
        tmp_path,
        f"[network]\nlisten=tls+tcp://127.0.0.1:{port}\ntls-certificate={certificate}\ntls-key={key}\nanonymous=push\n",
    )
    process.start()
    try:
        training = Training(url, "net", timeout=3)
        training.steps()
        while training.ema._engine.pusher.trouble.warning.is_reported:  # on a busy machine the daemon was late
            training.steps(1)
        process.kill()
        with socket.create_server(("127.0.0.1", port)):
            said = []
            while not said:  # a step may be sent before the client sees that the connection has ended
                said = training.steps(1)
            assert len(said) == 1 and "training continues" in said[0]
            for seconds in ("0.2", "2", "20"):  # on a busy machine 0.2 s may be too few to connect
                ping = [emactl, "ping", "--socket", url, "--timeout", seconds]
                asked = subprocess.run(ping, check=False, capture_output=True, text=True, timeout=WAIT_SECONDS)
                if "in time" in asked.stderr:
                    break
            assert asked.returncode != 0 and "in time" in asked.stderr
        process.start()
        training.steps()
        training.ema.flush(WAIT_SECONDS)
        training.ema.close()
    finally:
        process.kill()


def test_whoever_has_lost_the_name_to_another_training_is_told_and_goes_on(daemon, name):
    training = Training(daemon.url, name)
    # A plain trainer takes the name. After a second ModelEMA in this process the first would go on under another name.
    with emad.Client(daemon.url) as client, client.trainer(name, training.model.state_dict()):
        said = training.steps()
        # The sentence is the daemon's, or the library's if that knows already.
        assert (
            len(said) == 1
            and re.search("stop the (other|newer) job|can no longer update the EMA", said[0])
            and "without this EMA" in said[0]
        )
        with pytest.raises(emad.FencedError):
            training.ema.flush(WAIT_SECONDS)
    training.ema.close()


def test_memory_that_the_daemon_cannot_have_does_not_stop_a_training(own_daemon, name):
    training = Training(own_daemon.url, name, width=300_000)
    own_daemon.kill()
    own_daemon.configuration.write_text("[limits]\nmemory-max=1M\n")
    own_daemon.start(state="")
    said = training.steps()
    assert len(said) == 1 and "memory" in said[0], said
    with pytest.raises(emad.Error):
        training.ema.flush(WAIT_SECONDS)
    training.ema.close()


# Closes the sockets of the process behind the library's back, and leaves no room for new ones.
WITHOUT_DESCRIPTORS = """
import os, resource, sys
from test_troubles import Training

training = Training(None, sys.argv[1])
training.steps()
training.ema.flush(240)
for number in os.listdir("/proc/self/fd"):
    try:
        if os.readlink(f"/proc/self/fd/{number}").startswith("socket:"):
            os.close(int(number))
    except FileNotFoundError:
        pass
before = resource.getrlimit(resource.RLIMIT_NOFILE)
resource.setrlimit(resource.RLIMIT_NOFILE, (3, before[1]))
said = training.steps()
assert len(said) == 1 and "Out of files" in said[0], said
resource.setrlimit(resource.RLIMIT_NOFILE, before)
training.steps()
training.ema.flush(240)
print(training.ema.updates)
"""


@pytest.mark.long
def test_closed_descriptors_do_not_stop_a_training(run_python, name):
    done = run_python(WITHOUT_DESCRIPTORS, name, python=warm_python())
    assert done.returncode == 0 and done.stdout.split() == ["9"], done.stderr


@pytest.mark.parametrize("asynchronous", [False, True], ids=["synchronous", "asynchronous"])
@pytest.mark.parametrize(
    "fault", [MemoryError(), OSError(errno.EIO, "no way"), AttributeError("a fault of ours")], ids=repr
)
def test_no_failure_of_our_own_stops_a_training(client, name, monkeypatch, fault, asynchronous):
    def fails(*_):
        raise fault

    training = Training(client.url, name, asynchronous)
    with monkeypatch.context() as patch:
        for method in ("_push_now", "push_later"):
            patch.setattr(training.ema._engine.session.trainer._background, method, fails)
        said = training.steps()
        assert len(said) == 1 and type(fault).__name__ in said[0]
    training.steps()
    training.ema.flush(WAIT_SECONDS)
    with client.view(name) as view:
        assert view.step == training.ema.updates == 6
    training.ema.close()


def test_mistakes_of_the_caller_are_raised(client, name):
    training = Training(client.url, name)
    ema, model = training.ema, training.model
    with pytest.raises(ValueError, match="much"):
        ema.update(model, loss="much")
    with pytest.raises(TypeError, match="metadata"):
        ema.update(model, metadata=["a"])
    with pytest.raises(emad.ManifestError, match="weight"):
        ema.update(torch.nn.Linear(4, 2))
    with pytest.raises(emad.ManifestError, match="was added to the model"):
        ema.update(torch.nn.BatchNorm1d(3))
    ema.close()
    with pytest.raises(emad.ClosedError):
        ema.update(model)

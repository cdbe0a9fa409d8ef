"""One daemon and several users: whose groups count, and when, and what one of them leaves to the others."""

import os
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import emad
import numpy as np
import pytest
from conftest import HTTP_SETTINGS, SUPPORT, WAIT_SECONDS, DaemonProcess, port_of
from ports import free_port
from users import ALICE, BOB, CAROL, Accounts, User, as_user, needs_root
from wire import Peer, frame, message, pack

DENIED, BUSY = -13, -10013

pytestmark = needs_root

GROUPS = "[access]\nsocket-mode=0666\nread-groups=2500\npush-groups=2500\n"


@pytest.fixture
def place():
    """A directory that every user reaches."""
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        yield Path(directory)


@pytest.fixture
def start(place):
    """Starts a daemon there."""
    started = []

    def begin(settings, under=()):
        process = DaemonProcess(place, settings)
        started.append(process)
        process.start(under=under)
        return process

    yield begin
    for process in started:
        process.kill()


def until(condition, what):
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline, what
        time.sleep(0.05)


def register(peer, model):
    return peer.ask(
        "register",
        pack([["w", 1, 0, [10], None]]),
        model=model,
        client=7,
        sequence=1,
        rank=0,
        world=1,
        profiles=["ema=constant:decay=0.5"],
    )


def test_who_has_left_a_group_is_out_without_a_reload(start, place):
    accounts = Accounts(place, f"readers:x:2500:user{ALICE}\n")
    start(GROUPS, accounts.under)
    early = [User(place, ALICE), User(place, ALICE, attach=True)]
    for peer in early:
        assert peer.ask("list")["status"] == 0
    assert User(place, BOB).ask("list")["status"] == DENIED
    accounts.write(f"readers:x:2500:user{BOB}\n")
    until(lambda: User(place, ALICE).ask("list")["status"] == DENIED, "she is still in")
    until(lambda: User(place, BOB).ask("list")["status"] == 0, "he is not in yet")
    for peer in early:
        assert peer.ask("list")["status"] == DENIED


def test_accounts_that_do_not_answer_hold_up_nobody_else(start, place):
    accounts = Accounts(place, "")
    accounts.group.unlink()
    os.mkfifo(accounts.group)  # whoever opens it waits for somebody who writes, and then cannot read it
    daemon = start(GROUPS, accounts.under)
    waiting = [User(place, ALICE), User(place, ALICE, attach=True)]
    for peer in waiting:
        peer.send("list")
    for _ in range(10):
        assert User(place, 0).ask("list")["status"] == 0
    open(accounts.group, "w").close()
    for peer in waiting:
        assert peer.hear()["status"] == DENIED
    # A reload that has to find a group by its name waits alone, too, and the daemon ends without an answer.
    daemon.configuration.write_text(GROUPS.replace("push-groups=2500", "push-groups=readers"))
    daemon.signal(signal.SIGHUP)
    User(place, BOB).send("list")
    for _ in range(10):
        assert User(place, 0).ask("list")["status"] == 0
    assert daemon.stop() == 0


@pytest.mark.parametrize("attach", [False, True])
def test_a_right_that_was_taken_ends_what_waits_for_it(start, place, attach):
    daemon = start(f"[access]\nsocket-mode=0666\nread-users={ALICE} {BOB}\n")
    assert register(User(place, 0), "net")["status"] == 0
    readers = {uid: User(place, uid, attach) for uid in (ALICE, BOB)}
    for uid, reader in readers.items():
        if attach:
            reader.send("view", model="net", min_step=1, timeout_ms=3600000)
        else:
            reader.send("lease", model="net", min_step=1, timeout_ms=3600000, lease=uid)
    assert User(place, ALICE).ask("list")["status"] == 0
    daemon.configuration.write_text(f"[access]\nsocket-mode=0666\nread-users={BOB}\n")
    daemon.signal(signal.SIGHUP)
    assert readers[ALICE].hear()["status"] == DENIED
    readers[BOB].socket.setblocking(False)
    with pytest.raises(BlockingIOError):
        readers[BOB].socket.recv(1)


def test_one_user_does_not_fill_what_may_wait(start, place):
    start(f"[access]\nsocket-mode=0666\nread-users={BOB}\n[limits]\nwaiting-max=8\n")
    assert register(User(place, ALICE), "net")["status"] == 0
    bob = User(place, BOB)
    for lease in range(1, 6):
        bob.send("lease", model="net", lease=lease, min_step=1, timeout_ms=3600000)
    answer = bob.hear()
    assert answer["status"] == BUSY
    assert f"4 requests of uid {BOB} are waiting already" in answer["error"] and "waiting-max" in answer["error"]
    assert register(User(place, CAROL), "other")["status"] == 0  # it waits for its memory


@pytest.mark.long
@pytest.mark.parametrize("attach", [False, True])
def test_one_user_does_not_take_all_places(start, place, attach):
    start("[access]\nsocket-mode=0666\n[limits]\nconnections-max=8\n")
    bobs = [User(place, BOB, attach) for _ in range(4)]
    for bob in bobs:
        assert bob.ask("list")["status"] == 0
    for _ in range(100):  # as often as he likes, he is told why
        answer = User(place, BOB, attach).ask("list")
        assert answer["status"] == BUSY
        assert f"of uid {BOB} exist already" in answer["error"] and "connections-max" in answer["error"]
    assert User(place, ALICE, attach).ask("list")["status"] == 0
    bobs.pop().close()
    until(lambda: User(place, BOB, attach).ask("list")["status"] == 0, "he gets no place back")


def test_connections_that_say_nothing_make_room(start, place):
    start("[access]\nsocket-mode=0666\n[limits]\nconnections-max=8\n")
    silent = [User(place, BOB) for _ in range(20)]
    assert User(place, BOB).ask("list")["status"] == 0
    assert silent[-1].ask("list")["status"] == 0


@pytest.mark.long
@pytest.mark.parametrize("attach", [False, True])
def test_who_has_many_silent_connections_is_told_so(start, place, attach):
    start("[access]\nsocket-mode=0666\n[limits]\nconnections-max=8\n")
    asking = [User(place, BOB, attach) for _ in range(4)]
    for peer in asking:
        assert peer.ask("hello")["status"] == 0
    silent = [User(place, BOB, attach) for _ in range(100)]  # more than are kept to be told
    answer = User(place, BOB, attach).ask("hello")
    assert answer["status"] == BUSY and "connections-max" in answer["error"]
    assert silent[-1].ask("hello")["status"] == BUSY


def test_a_message_that_nobody_may_send_takes_no_room(start, place):
    address = "127.0.0.1", free_port()
    start(f"[network]\nlisten=tcp://127.0.0.1:{address[1]}\nanonymous=none\n[limits]\nreceiving-max=64M\n")
    peer = Peer(address)
    body = bytes(1 << 20)
    peer.socket.sendall(frame(message("list") + body[:1000], announced_bytes=len(message("list")) + len(body)))
    assert peer.hear()["status"] == DENIED  # before the rest has come
    peer.socket.sendall(body[1000:])
    assert peer.ask("hello")["status"] == 0


def test_whoever_waits_for_room_in_vain_is_told_the_limit(start, place):
    start("[access]\nsocket-mode=0666\n[limits]\nreceiving-max=64M\nmessage-timeout=1h\n")
    head = message("register", b"\x91", model="net", client=1, sequence=1, rank=0, world=1)
    bobs = {bob.socket: bob for bob in (User(place, BOB), User(place, BOB))}
    for bob in bobs:
        bob.sendall(b"\1" + frame(head, announced_bytes=len(head) + (30 << 20)))
    refused, _, _ = select.select(bobs, [], [], WAIT_SECONDS)
    assert len(refused) == 1  # the other one has the room
    answer = bobs[refused[0]].hear()
    assert (
        answer["status"] == BUSY
        and f"large messages of uid {BOB} are arriving" in answer["error"]
        and "receiving-max" in answer["error"]
    )


@pytest.mark.long
def test_one_user_does_not_take_all_downloads(start, place):
    readers = f"[access]\nread-users={ALICE} {BOB}\n"
    daemon = start(f"{HTTP_SETTINGS}http-connections-max=8\n[limits]\nlease-min=1h\n{readers}")
    count = 8 << 20
    with (
        emad.Client(daemon.url) as client,
        client.trainer("net", {"w": np.zeros(count, np.float32)}, profiles=["ema=constant:decay=0.5"]) as trainer,
    ):
        trainer.push(1, {"w": np.ones(count, np.float32)}, wait=True)
        request = b"GET /v1/models/net/ema.safetensors HTTP/1.1\r\nHost: localhost\r\n\r\n"

        def ask():
            peer = socket.socket()
            peer.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            peer.settimeout(WAIT_SECONDS)
            peer.connect(("127.0.0.1", port_of(daemon)))
            peer.sendall(request)
            return peer, peer.recv(4096)

        # A socket belongs to the user that has made it.
        with as_user(BOB):
            downloads = [ask() for _ in range(5)]
            silent = [socket.create_connection(("127.0.0.1", port_of(daemon))) for _ in range(100)]
            downloads.append(ask())
        assert all(answer.startswith(b"HTTP/1.1 200") for _, answer in downloads[:4])
        for _, answer in downloads[4:]:
            assert answer.startswith(b"HTTP/1.1 503") and b"http-connections-max" in answer
        for peer in silent:
            peer.close()
        with as_user(ALICE):
            answer = ask()[1]
        assert answer.startswith(b"HTTP/1.1 200")


@pytest.mark.long
def test_one_greedy_user_stops_no_training_of_sixty_three_others(start, place):
    daemon = start(
        "[access]\nsocket-mode=0666\n[limits]\nconnections-max=1024\nwaiting-max=1024\nlease-min=100ms\n"
        "receiving-max=128M\nreplies-max=64M\nmodels-max-per-user=8\n"
    )
    uids, steps = range(3000, 3063), 5
    with subprocess.Popen([sys.executable, SUPPORT / "greedy.py", place, str(BOB)], stdout=subprocess.PIPE) as greedy:
        try:
            assert greedy.stdout.readline() == b"full\n"
            trainers = {}
            for uid in uids:
                with as_user(uid):
                    client = emad.Client(daemon.url, timeout=600)
                    trainers[uid] = client.trainer(
                        f"user{uid}", {"w": np.zeros(100, np.float32)}, profiles=["ema=constant:decay=0.5"]
                    )
            for step in range(1, steps + 1):
                for uid, trainer in trainers.items():
                    with as_user(uid):
                        pushed = trainer.push(step, {"w": np.full(100, uid, np.float32)}, wait=True, timeout=600)
                    assert pushed.outcome == "applied", (uid, step, pushed)
            for uid in uids:
                with as_user(uid), emad.Client(daemon.url, timeout=600) as client, client.view(f"user{uid}") as view:
                    assert view.step == steps and (view["w"] == uid * (1 - 0.5**steps)).all()
            assert greedy.poll() is None
        finally:
            greedy.kill()

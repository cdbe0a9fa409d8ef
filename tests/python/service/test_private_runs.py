"""Under the service a user's runs are that user's own, until a setting shares them: each identity and request."""

import contextlib
import errno
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import emad
import numpy as np
import pytest
from conftest import HTTP_SETTINGS, DaemonProcess, Web
from pages import examples
from ports import free_port
from test_rights import DENIED, OPERATIONS, WEIGHTS, Registration
from users import ALICE, BOB, CAROL, Accounts, User, as_user, needs_root
from wire import Peer

pytestmark = needs_root

ADMINISTRATOR = 2005
HTTP_TOKEN = "h" * 32
TOKENS = {
    "alice's token": f"push user={ALICE}",
    "bob's token": f"push user={BOB}",
    "reading token": "read",
    "pushing token": "push",
}
USERS = {"alice": ALICE, "bob": BOB, "carol": CAROL, "administrator": ADMINISTRATOR, "root": 0}
OWNERS = {"alice", "alice's token"}
ALWAYS = OWNERS | {"administrator", "root", "pushing token"}
# The settings, who may then read Alice's runs besides ALWAYS, and who may score and continue them.
TABLE = {
    "default": ("", {"reading token"}, set()),
    "readers": (f"read-users={BOB}", {"reading token", "bob", "bob's token"}, set()),
    "trainers": (f"push-users={ALICE} {BOB}", {"reading token", "bob", "bob's token"}, {"bob", "bob's token"}),
}
ABOUT_NO_RUN = {"hello", "status", "list", "fetch", "name_lock"}
ROUTES = "models/net", "models/net/ema.safetensors", "recent/net", "runs/net"
OVERVIEWS = "/v1/status", "/v1/models", "/metrics"
SECRET = "alice/secret"


def secret_of(token: str) -> str:
    return f"{list(TOKENS).index(token)}" * 32


class Host:
    """A daemon that several users reach by its sockets, over tcp and by HTTP."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.port = directory, free_port()
        self.accounts = Accounts(directory, f"emad:x:2500:user{ALICE},user{BOB}\n")
        lines = (f"t{n} {secret_of(token)} {grant}\n" for n, (token, grant) in enumerate(TOKENS.items()))
        for name, text in ("tokens", "".join(lines)), ("http", HTTP_TOKEN):
            (directory / name).write_text(text)
            (directory / name).chmod(0o600)
        self.daemon = DaemonProcess(directory)

    def configure(self, access: str = "", has_token: bool = False) -> None:
        token = f"http-token-file={self.directory}/http\n" if has_token else ""
        self.daemon.configuration.write_text(
            f"[access]\nsocket-mode=0666\nadmin-users={ADMINISTRATOR}\n{access}\n{HTTP_SETTINGS}{token}"
            f"[network]\nlisten=tcp://127.0.0.1:{self.port}\ntoken-file={self.directory}/tokens\n"
        )

    def start(self, access: str = "", has_token: bool = False) -> None:
        """Starts the daemon, or starts it again. Its runs are then only on disk."""
        if self.daemon.process:
            self.daemon.stop()
        self.configure(access, has_token)
        self.daemon.start(under=self.accounts.under if "groups" in access else ())

    def peer(self, who: str, attach: bool = False) -> Peer:
        if who in USERS:
            return User(self.directory, USERS[who], attach)
        peer = Peer(("127.0.0.1", self.port))
        assert peer.ask("hello", token=secret_of(who))["status"] == 0
        return peer

    @contextlib.contextmanager
    def client(self, uid: int) -> Iterator[emad.Client]:
        with as_user(uid), emad.Client(self.daemon.url) as client:
            yield client

    def get(self, uid: int, path: str, **headers: str) -> Any:
        web = Web(self.daemon)
        with as_user(uid):
            return web.request(path, **headers)

    def train(self, uid: int, name: str, value: float = 1, resume: str = "never", **options: Any) -> str:
        """Makes a run whose best loss is at step 1, and returns its id."""
        weights = {"w": np.full(4, value, np.float32)}
        with self.client(uid) as client, client.trainer(name, weights, resume=resume, **options) as trainer:
            for step in (1, 2):
                trainer.push(step, weights, wait=True)
                with client.view(name) as view:
                    view.score(loss=step)
            client.checkpoint(name)
            return str(client.history(name)["run"]["id"])


@pytest.fixture
def host() -> Iterator[Host]:
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        host = Host(Path(directory))
        try:
            yield host
        finally:
            host.daemon.kill()


def refusal(call: Any, *arguments: Any, **options: Any) -> str:
    with pytest.raises(emad.SystemCallError) as caught:
        call(*arguments, **options)
    assert caught.value.errno == errno.EACCES
    return str(caught.value)


def is_allowed(settings: str, who: str, operation: str) -> bool:
    _, readers, trainers = TABLE[settings]
    kind, _, whose = OPERATIONS[operation][0].partition(", ")
    if whose == "own registration":
        return who in OWNERS
    if kind == "admin":
        return who in ("administrator", "root")
    if whose or operation.startswith("undo_"):
        return who in OWNERS | {"administrator", "root"}
    return who in ALWAYS | (readers if kind == "read" else trainers)


@pytest.mark.parametrize(
    "settings", [pytest.param(key, marks=[pytest.mark.long] * (key != "default")) for key in TABLE]
)
def test_each_identity_may_make_the_requests_that_the_table_says(host: Host, settings: str) -> None:
    host.start(TABLE[settings][0])
    for operation in sorted(set(OPERATIONS) - ABOUT_NO_RUN):
        attached = "(attach socket)" in OPERATIONS[operation][3]
        registration = None
        for who in USERS if attached else (*USERS, *TOKENS):
            registration = registration or Registration(host)
            fields, body = registration.request(operation)
            answer = host.peer(who, attached).ask(operation, body, **{"model": "net", **fields})
            assert (answer["status"] != DENIED) == is_allowed(settings, who, operation), (operation, who, answer)
            if answer["status"] != DENIED:
                registration = None  # The request may have changed or removed the run.


@pytest.mark.parametrize("place", ["memory", "disk"])
@pytest.mark.parametrize("settings", TABLE)
def test_each_user_may_get_the_routes_that_the_table_says(host: Host, settings: str, place: str) -> None:
    host.start(TABLE[settings][0])
    archived, _ = host.train(ALICE, "net"), host.train(ALICE, "net")
    versions = "net@1", f"net@run-{archived}", f"net@run-{archived}@1"
    for who, uid in USERS.items():
        if place == "disk":
            host.start(TABLE[settings][0])
        may = who in ALWAYS | TABLE[settings][1]
        for route in (*ROUTES, *(f"models/{version}/ema.safetensors" for version in versions)):
            response = host.get(uid, f"/v1/{route}")
            assert response.status == (200 if may else 403), (who, route, response.text)
            assert may or b"read-users=" in response.text
        assert bool(json.loads(host.get(uid, "/v1/models").text)["models"]) == may
        assert (f'uid="{ALICE}"'.encode() in host.get(uid, "/metrics").text) == may
        assert [host.get(uid, path).status for path in ("/", "/healthz", "/readyz", "/v1/status")] == [200] * 4


@pytest.mark.parametrize("place", ["memory", "disk"])
def test_no_report_and_no_error_names_another_users_run(host: Host, place: str) -> None:
    host.start()
    archived, _ = host.train(ALICE, SECRET), host.train(ALICE, SECRET)
    host.train(BOB, "bob/net")
    if place == "disk":
        host.start()
    with host.client(BOB) as bob:
        with pytest.raises(emad.NoModelError) as missing:
            bob.show("mistyped")
        said = [str(missing.value), json.dumps([bob.list(), bob.status()])]
        assert [row["model"] for row in bob.list()["models"]] == ["bob/net"]
        assert [user["uid"] for user in bob.status()["users"]] == [BOB]
        for options in ({}, {"step": 1}, {"step": 77}, {"best": "loss"}, {"run": archived}):
            assert "read-users=" in refusal(bob.view, SECRET, **options)
        for name in (f"{SECRET}@1", f"{SECRET}@77", f"{SECRET}@run-{archived}", f"{SECRET}@run-{'1' * 16}"):
            for call in (bob.view, bob.show, bob.history):
                said.append(refusal(call, name).replace(SECRET, ""))
        assert "admin-users=" in refusal(bob.remove, SECRET)
        for resume in ("auto", "never", "must", "adapt"):
            assert "push-users=" in refusal(bob.trainer, SECRET, {"other": np.ones(1, np.float32)}, resume=resume)
    said.append(host.peer("bob").ask("list", model=SECRET)["body"].decode())
    said += [host.get(BOB, path).text.decode() for path in (*OVERVIEWS, "/v1/models/mistyped")]
    assert not [text for text in said if "secret" in text or re.search(rf"(uid|owner)\W+{ALICE}\b", text)]


def test_an_owner_sees_her_failed_checkpoint_and_nobody_else_does(host: Host) -> None:
    host.start("[limits]\ndisk-max-per-user=1")
    weights = {"w": np.ones(4, np.float32)}
    with host.client(ALICE) as alice, alice.trainer(SECRET, weights) as trainer:
        trainer.push(3, weights, wait=True)
        with pytest.raises(emad.Error):
            alice.checkpoint(SECRET)
        assert alice.status()["checkpoint"]["failing"] == SECRET
        assert alice.status()["checkpoint"]["error"]
    assert host.peer("bob").ask("checkpoint")["status"] == 0
    assert host.peer("alice").ask("checkpoint")["status"] != 0
    assert b"secret" not in host.get(BOB, "/v1/status").text + host.get(BOB, "/metrics").text
    assert b"secret" in host.get(ALICE, "/metrics").text


@pytest.mark.parametrize("place", ["memory", "disk"])
def test_two_owners_of_one_name_each_keep_their_own_runs(host: Host, place: str) -> None:
    host.start()
    hers = host.train(ALICE, "net", 1)
    host.start(f"push-users={ALICE}\nadmin-groups=emad")
    his = host.train(BOB, "net", 2)
    host.start()
    with host.client(BOB) as bob:
        if place == "memory":
            bob.checkpoint("net")
        assert bob.history("net")["archived"] == []
        (row,) = bob.list()["models"]
        assert bob.view("net", best="loss")["w"][0] == 2
        refusal(bob.view, f"net@run-{hers}")
        with pytest.raises(emad.NoVersionError):
            bob.rollback("net", run=hers)
    his_files = (path for path in host.directory.glob("state/checkpoints/*/*/*") if "%%old" not in str(path))
    assert (row["disk_bytes"], row["aside_bytes"]) == (sum(path.stat().st_size for path in his_files), 0)
    with host.client(ALICE) as alice:
        history = alice.history("net")
        assert [run["id"] for run in history["archived"]] == [hers] and his not in json.dumps(history)
        assert [row["state"] for row in alice.list()["models"]] == ["aside"]
        assert alice.view("net", run=hers, best="loss")["w"][0] == 1
        refusal(alice.view, "net")
        refusal(alice.view, "net@1")
        alice.remove("net", run=hers)
        assert not alice.list()["models"]


def test_a_prune_takes_only_the_users_own_runs(host: Host) -> None:
    host.start()
    host.train(ALICE, "net")
    host.start("admin-groups=emad")
    host.train(BOB, "net")
    host.start(f"read-users={ALICE} {BOB}")
    assert host.peer("alice").ask("prune", model="net")["status"] == DENIED
    hers = sorted((host.directory / "state/checkpoints").glob("net%%old-*/*"))
    freed = [host.peer(who).ask("prune", model="net")["freed_bytes"] for who in ("bob", "bob")]
    assert freed[0] > 0 == freed[1] and all(path.exists() for path in hers)


def test_an_ordinary_user_can_prune_and_is_told_who_can_copy(host: Host, emactl: Path) -> None:
    host.start()
    host.train(ALICE, "net")
    (host.directory / "state").chmod(0o700)
    tool = shutil.copy(emactl, host.directory)

    def as_alice(*words: str) -> subprocess.CompletedProcess[str]:
        command = [tool, "-s", host.daemon.url, *words]
        return subprocess.run(command, user=ALICE, group=ALICE, capture_output=True, text=True, check=False)

    refused = as_alice("copy", "net", "--as", "other")
    assert refused.returncode == 77 and "Ask an administrator" in refused.stderr
    assert json.loads(as_alice("prune", "net", "--json").stdout)["freed_disk_bytes"] > 0


def test_snapshots_below_another_users_name_stay_private(host: Host) -> None:
    """The snapshots of a/b lie in the directory that a has for those of its profile b."""
    host.start()
    host.train(ALICE, SECRET, profiles={"ema": "power:std=0.1,snapshot=1"})
    before = sorted((host.directory / "state/snapshots").rglob("*.safetensors"))
    host.train(BOB, "alice", profiles={"ema": "power:std=0.1,snapshot=1"})
    host.start()
    with host.client(BOB) as bob:
        assert "secret" not in json.dumps([bob.history("alice"), bob.show("alice"), bob.list()])
        bob.remove("alice")
    assert before and all(path.exists() for path in before)


def test_a_copy_of_another_users_run_cannot_be_registered(host: Host) -> None:
    """A DDP node's copy reads the best versions of its original, and shares its snapshots."""
    host.start()
    host.train(ALICE, "net")
    fields = {"model": "net+rank1", "client": 1, "sequence": 1, "rank": 0, "world": 1, "profiles": ["ema=swa"]}
    copy = json.dumps({"emad.nodes": {"copy": True}})
    assert host.peer("bob").ask("register", WEIGHTS, **fields, attributes=copy)["status"] == DENIED
    assert host.peer("alice").ask("register", WEIGHTS, **fields, attributes=copy)["status"] == 0


@pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
def test_the_guides_two_lines_share_runs_and_a_reload_takes_that_back(host: Host) -> None:
    lines = next(text for language, text in examples("systemd/README.md", "## Share runs") if language == "ini")
    host.start(lines.replace("[access]", ""))
    host.train(ALICE, "net")
    assert host.get(BOB, "/v1/models/net/ema.safetensors").status == 200  # It waits for the lookup of his groups.
    assert host.get(CAROL, "/v1/models").status == 403
    weights = {"w": np.ones(4, np.float32)}
    with host.client(BOB) as bob, bob.trainer("net", weights) as trainer:
        trainer.push(3, weights, wait=True)
        with bob.view("net") as view:
            view.score(accuracy=1)
    host.configure()
    host.daemon.signal(signal.SIGHUP)
    host.daemon.said("push-groups")
    with host.client(BOB) as bob:
        refusal(bob.view, "net")


def test_a_token_opens_all_runs_and_a_proxy_on_the_host_gets_none_without_it(host: Host) -> None:
    host.start(f"read-users={CAROL}", has_token=True)
    host.train(ALICE, "net")
    host.train(BOB, "bob/net")
    proxy, download = 2999, "/v1/models/net/ema.safetensors"
    for _ in ("memory", "disk"):
        statuses = [host.get(uid, download).status for uid in (ALICE, BOB, CAROL, proxy, 0)]
        assert statuses == [200, 403, 200, 401, 401]
        assert host.get(proxy, "/").status == host.get(ALICE, download, Host="elsewhere.example").status == 401
        for uid in (BOB, proxy, 0):
            assert host.get(uid, download, Authorization=f"Bearer {HTTP_TOKEN}").status == 200
        assert host.get(ALICE, download, Authorization="Bearer wrong").status == 401
        host.start(f"read-users={CAROL}", has_token=True)


def test_a_backlog_that_precedes_another_user_s_run_keeps_nothing_of_it(host: Host) -> None:
    weights = {"w": np.ones(4, np.float32)}
    host.start()
    bob = host.peer("bob")
    assert bob.ask("backlog", model="net", client=1, lease=1, keep=True, stride=1)["status"] == 0
    with host.client(ALICE) as client, client.trainer("net", weights) as trainer:
        for step in range(1, 4):
            trainer.push(step, weights, wait=True)
        client.checkpoint("net")
        assert client.history("net")["scored"] == []
        views = client.watch("net", all=True, every=1, until_step=6)
        steps = [next(views).step]
        for step in range(4, 7):
            trainer.push(step, weights, wait=True)
        assert [*steps, *(view.step for view in views)] == [3, 4, 5, 6]
    assert bob.ask("backlog", model="net", client=1, lease=1, keep=True, stride=1)["status"] == -errno.EACCES

"""What a second user does in an episode of life_cycle.py. None of it may cost the first user a result."""

from __future__ import annotations

import errno

import emad
import life_cycle_checks as checks
import numpy as np
import pytest
from life_cycle import heard, require
from ports import free_port

WEIGHTS = {"colleague_continues": 3, "colleague_is_refused": 1, "colleague_sweeps": 2}
SWEEP_BYTES_MAX = 3 << 20  # Four such runs and their reserve fit on an episode's disk.


def with_colleague(kind):
    """Returns that kind of episode with a second user, who has a token."""

    class Shared(kind):
        operations = {**kind.operations, **WEIGHTS}  # noqa: RUF012

        def __init__(self, directory, seed):
            super().__init__(directory, seed)
            self.address, self.token = f"tcp://127.0.0.1:{free_port()}", directory / "token"
            for path, text in ((self.token, "{}"), (directory / "tokens", "colleague {} push")):
                path.touch(0o600)
                path.write_text(text.format("0123456789abcdef"))
            self.settings = f"[network]\nlisten={self.address}\ntoken-file={directory}/tokens\n{self.settings}"
            self.daemon.configuration.write_text(self.settings)

        colleague_continues, colleague_is_refused, colleague_sweeps = continues, is_refused, sweeps

    return Shared


def stored_run(episode, name):
    require(name != "unnamed" and not episode.is_full)
    episode.idle_run(name)
    run = episode.trained_run(name)
    checks.wait_for_profiles(episode, name)
    checks.listed(episode, name)
    return run


def push(episode, client, name, count):
    """Continues a run with the profiles that it has. Returns the warnings."""
    reference, rows = episode.names[name], client.show(name)["profiles"]
    profiles = dict(row["specification"].split("=", 1) for row in rows)
    options = {"profiles": profiles, "start_step": reference.current.newest.step}
    with heard() as warned, client.trainer(name, {"w": episode.weights()}, **options) as trainer:
        reference.archive_copy()
        for _ in range(count):
            weights = episode.weights()
            assert trainer.push(reference.current.newest.step + 1, {"w": weights}, wait=True).outcome == "applied"
            reference.push(weights)
    checks.wait_detached(episode, name)
    return warned


def continues(episode, name):
    """The colleague trains on and reaches a better score. Then the owner takes the run back, and deletes that copy."""
    reference, _ = episode.names[name], stored_run(episode, name)
    with emad.Client(episode.address, token_file=episode.token) as colleague:
        assert push(episode, colleague, name, episode.random.randint(1, 12)), "the colleague was not warned"
    reference.archived[0].is_owners_copy = True
    episode.score(name)
    checks.served(episode, name)
    push(episode, episode.client, name, 1)
    episode.checkpoint(name)
    checks.listed(episode, name)
    episode.client.remove(name, run=checks.id_of(episode, reference.archived[0]))
    reference.delete(reference.archived[:1])


def is_refused(episode, name):
    run = stored_run(episode, name)
    options = episode.random.choice([{"resume": "never"}, {"resume": "adapt", "rewind": "restore"}])
    with (
        emad.Client(episode.address, token_file=episode.token) as colleague,
        pytest.raises(emad.SystemCallError) as refusal,
    ):
        colleague.trainer(name, {"w": episode.weights()}, start_step=run.newest.step, **options)
    assert refusal.value.errno == errno.EACCES and checks.profiles_of(episode, name) == run.profiles
    checks.served(episode, name)


def sweeps(episode, _):
    """The colleague's reruns exceed the limit. They are longer and newer than the runs of the first user."""
    require(not (episode.trainers or episode.evaluations or episode.is_full))
    episode.checkpoint_all()
    rows = episode.client.list()["models"]
    exposed = sum(row["disk_bytes" if row["model"] == "unnamed" else "aside_bytes"] for row in rows)
    require(exposed < SWEEP_BYTES_MAX)
    weights = {"w": np.zeros(exposed // 4 + 1, np.float32)}
    with heard(), emad.Client(episode.address, token_file=episode.token) as colleague:
        for _ in range(4):
            with colleague.trainer("sweep", weights, resume="never", unnamed=True) as trainer:
                trainer.push(500, weights, wait=True)
            colleague.checkpoint("sweep")
        limit = 2 * min(row["bytes"] for row in colleague.history("sweep")["archived"]) - 1
    episode.shut_down()
    episode.run_with_limit("unnamed-max", limit)
    for name in episode.names:
        checks.listed(episode, name)
    episode.client.remove("sweep")

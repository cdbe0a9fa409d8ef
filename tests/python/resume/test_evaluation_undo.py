"""flush() shows a loaded state under the name. The daemon undoes that if no update follows, however the job ends."""

import contextlib
import copy
import itertools
import os
import signal
import subprocess
import time
import warnings
from concurrent.futures import ThreadPoolExecutor

import emad.torch
import numpy as np
import pytest
import torch
from advice import shell  # noqa: F401
from conftest import BUILD, IMPORT_PATH, WAIT_SECONDS, DaemonProcess
from ema_classes import Training, plain
from name_state import state_of
from ranks import need_gloo, run_ranks
from users_script import said
from warm_python import warm_python

pytestmark = pytest.mark.filterwarnings("ignore::emad.DaemonWarning")

PROFILES = {"slow": "power:std=0.1,snapshot=2"}


def wait_until(holds):
    due = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < due
        time.sleep(0.01)


def job(client, seed=0, name="net", **options):
    return Training("ModelEMA", seed, name=name, client=client, **{"profiles": PROFILES, **options})


def load(training, *states):
    for state in states:
        training.ema.load_state_dict(copy.deepcopy(state))
        training.ema.flush()
        assert plain(dict(training.ema.state_dict()["ema"])) == plain(dict(state["ema"]))
    return training.ema


def attempt(client, seed, epochs=3, start=None, name="net"):
    """Trains to the end, and returns a state of every third step."""
    training, states = job(client, seed, name), []
    with load(training, *[start] if start else []):
        for epoch in range(epochs):
            states.append(training.train(3).saved())
            training.ema.score(accuracy=epoch, loss=epoch)
            client.checkpoint(name)
    client.checkpoint(name)
    return states


def directories(daemon):
    return sorted(path.name for path in (daemon.directory / "state/checkpoints").iterdir())


@pytest.fixture
def client(own_daemon):
    with emad.Client(own_daemon.url, WAIT_SECONDS) as opened:
        yield opened


@pytest.fixture
def states(client):
    """Of another name (f), an earlier attempt (a), abandoned steps (b), and the current run (r), which forks at b0."""
    found = {"f": attempt(client, 5, name="other"), "a": attempt(client, 1), "b": attempt(client, 2)}
    found["r"] = attempt(client, 3, start=found["b"][0])
    return {f"{run}{index}": state for run, states in found.items() for index, state in enumerate(states)}


LOOPS = ["r2", "r1 r0 b0", "a0 a1 a2", "a2", "b2", "b1 a1 r0", "r0 f1 f0", "r0 f2 b2 a0 r2", "a1 a0 b1 b0 r1"]


@pytest.mark.long
@pytest.mark.parametrize("loop", LOOPS)
def test_any_states_of_any_attempt_leave_no_trace(own_daemon, client, states, loop):
    before = state_of(client, "net"), directories(own_daemon)
    load(job(client, 7), *map(states.get, loop.split())).close()
    assert (state_of(client, "net"), directories(own_daemon)) == before


@pytest.mark.long
@pytest.mark.parametrize("deletes", [False, True])
def test_a_restored_branch_gets_the_snapshot_files_of_common_steps(client, states, deletes):
    """They were archived with another branch when a new run replaced that one, and outlast it."""
    (abandoned,) = (row["id"] for row in client.history("net")["archived"] if row["kind"] == "abandoned")
    replaced = client.history("net")["run"]["id"]
    attempt(client, 4, epochs=1)
    if deletes:
        client.remove("net", run=replaced)
    client.rollback("net", aside=True, run=abandoned)
    assert sorted(row["step"] for row in client.history("net")["snapshots"]) == [2, 4, 6, 8]


EVALUATION = f"""
import sys, torch, emad.torch
model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
ema = emad.torch.ModelEMA(model, 0.9, tau=2, profiles={PROFILES}, name="net", url=sys.argv[1], timeout={WAIT_SECONDS})
for state in torch.load(sys.argv[2]):
    ema.load_state_dict(state)
    ema.flush()
print(flush=True)
input()
"""


@contextlib.contextmanager
def evaluating(daemon, states):
    torch.save(states, daemon.directory / "states.pt")
    command = [warm_python(), "-c", EVALUATION, daemon.url, daemon.directory / "states.pt"]
    environment = {**os.environ, "PYTHONPATH": IMPORT_PATH}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment) as process:
        try:
            assert process.stdout.readline()
            yield process
        finally:
            process.kill()


@pytest.mark.long
@pytest.mark.parametrize("loop", ["r2", "r1 r0 b0", "b1 r0 a1"])
@pytest.mark.parametrize("with_daemon", [False, True])
def test_a_killed_job_leaves_no_trace(own_daemon, client, states, loop, with_daemon):
    before = state_of(client, "net")
    with evaluating(own_daemon, [states[key] for key in loop.split()]):
        if with_daemon:
            own_daemon.kill()
    if with_daemon:
        own_daemon.start()
    else:
        own_daemon.logged("before its first update")
    assert state_of(client, "net") == before
    load(job(client), states["r0"]).close()
    assert not any("undo" in name for name in directories(own_daemon))


@pytest.mark.long
@pytest.mark.parametrize(("name", "seed"), [("net", 1), ("net", 2), ("other", 1)])
def test_a_state_of_which_the_daemon_has_no_run_is_undone(client, name, seed):
    """The run has moved here, under its name or another one, or the state is of an attempt that was deleted."""
    elsewhere = attempt(client, 1, name=name)
    client.remove(name)
    attempt(client, seed, start=elsewhere[-1] if seed == 1 else None, epochs=1)
    before = state_of(client, "net")
    load(job(client), elsewhere[0]).close()
    assert state_of(client, "net") == before


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*lacks the profiles")
@pytest.mark.parametrize("options", [{"precision": "f64"}, {"profiles": {"fast": "constant:decay=0.5"}}])
def test_the_last_state_in_a_script_with_other_profiles_is_undone(client, options):
    last = attempt(client, 1)[-1]
    before = state_of(client, "net")
    load(job(client, **options), last).close()
    assert state_of(client, "net") == before


@pytest.mark.long
def test_a_model_in_another_dtype_is_undone(client):
    first = attempt(client, 1)[0]
    before = state_of(client, "net")
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3)).bfloat16()
    with emad.torch.ModelEMA(model, 0.9, tau=2, profiles=PROFILES, name="net", client=client) as ema:
        ema.load_state_dict(first)
        ema.flush()
    assert state_of(client, "net") == before


@pytest.mark.long
def test_a_state_that_is_ahead_of_the_run_is_undone(own_daemon, client):
    training = job(client).train(3)
    training.ema.flush()
    client.checkpoint("net")
    ahead = training.train(3).saved()
    own_daemon.kill()
    own_daemon.start()
    before = state_of(client, "net")
    assert before["values"][0] == 3
    with evaluating(own_daemon, [ahead]) as process:
        client.checkpoint("net")
        process.communicate(b"\n")
    assert state_of(client, "net") == before


@pytest.mark.long
@pytest.mark.parametrize("index", [0, 1, 2], ids=["before the run's step", "at it", "ahead of it"])
def test_the_score_of_a_lost_step_stays_until_training_repeats_it(own_daemon, client, index):
    def scored_steps():
        return [row["step"] for row in client.scores("net")["accuracy"]["scores"]]

    training = job(client)
    states = [training.train(3).saved(), training.train(3).saved()]
    training.ema.score(accuracy=1)
    states.append(training.train(3).saved())
    training.train(3).ema.score(accuracy=0)  # A worse score writes no checkpoint.
    own_daemon.kill()
    own_daemon.start()
    before = state_of(client, "net")
    assert before["values"][0] == 6 and scored_steps() == [6, 12]
    with evaluating(own_daemon, [states[index]]) as process:
        client.checkpoint("net")
        process.communicate(b"\n")
    assert state_of(client, "net") == before
    again = job(client, 1)
    with load(again, states[index]):
        again.train(1).ema.flush()
        assert index == 0 or scored_steps() == [6]


@pytest.mark.long
def test_the_files_of_lost_steps_are_moved_only_once_a_load_is_final(own_daemon, client):
    def snapshots():
        return {row["step"] for row in client.history("net")["snapshots"]}

    training = job(client).train(3)
    training.ema.flush()
    client.checkpoint("net")
    ahead = training.train(2).saved()
    training.train(1).ema.flush()
    wait_until(lambda: 6 in snapshots())
    own_daemon.kill()
    own_daemon.start()
    before = state_of(client, "net")
    with evaluating(own_daemon, [ahead]) as process:
        process.communicate(b"\n")
    assert state_of(client, "net") == before and 6 in snapshots()
    with load(job(client), ahead) as ema:
        ema.score(accuracy=1)
        wait_until(lambda: 6 not in snapshots())


@pytest.mark.long
def test_no_limit_deletes_a_run_while_it_is_displaced(tmp_path):
    daemon = DaemonProcess(tmp_path)
    daemon.start()
    try:
        with emad.Client(daemon.url, WAIT_SECONDS) as client:
            attempt(client, 1, epochs=4)
            states = attempt(client, 2)
            for seed in range(3):
                attempt(client, seed, epochs=1, name="other")
            before = state_of(client, "net")
            with evaluating(daemon, states[:1]):
                client.checkpoint("net")
                daemon.kill()
            daemon.configuration.write_text("[checkpoint]\nunnamed-age=1ms\n")
            daemon.start()
            client.list()
            daemon.logged("other: deleting")
            assert state_of(client, "net") == before
    finally:
        daemon.kill()


@pytest.mark.long
def test_the_user_gets_the_command_if_the_undo_fails(own_daemon, client, caplog, shell):  # noqa: F811
    shell.add_namesake("net")
    first = attempt(client, 1)[0]
    before = state_of(client, "net")
    with load(job(client), first):
        note = own_daemon.directory / "state/checkpoints/net%%undo"
        note.chmod(0)
        if os.getuid() == 0:
            os.chown(note, 1, -1)  # the daemon enters no other user's directory
    os.chown(note, os.getuid(), -1)
    note.chmod(0o700)
    shell.follow(said(caplog).rpartition("could not put it back")[2], "rollback")
    assert state_of(client, "net")["best"] == before["best"]


@pytest.mark.long
def test_nobody_is_warned_if_the_client_is_closed_before_the_ema(own_daemon, client, caplog):
    first = attempt(client, 1)[0]
    before = state_of(client, "net")
    with emad.Client(own_daemon.url, WAIT_SECONDS) as own:
        ema = load(job(own), first)
        assert client.show("net")["provisional"]
    ema.close()
    own_daemon.logged("before its first update")
    assert state_of(client, "net") == before
    assert "could not put it back" not in said(caplog)


@pytest.mark.long
def test_a_note_that_was_left_behind_deletes_no_training(own_daemon, client):
    first = attempt(client, 1)[0]
    note, training = own_daemon.directory / "state/checkpoints/net%%undo", job(client)
    with load(training, first):
        text = (note / "runs").read_text()
        training.train(2)
    client.checkpoint("net")
    before = state_of(client, "net")
    assert own_daemon.stop() == 0
    note.mkdir(0o700)
    (note / "runs").write_text(text)
    own_daemon.start()
    assert state_of(client, "net") == before
    assert not note.exists()


# ---- readers ----


def by_python(daemon, score):
    with emad.Client(daemon.url, WAIT_SECONDS) as client:
        return [view.step for view in client.watch("net", until_end=True, score=score, timeout=WAIT_SECONDS)]


def by_emactl(daemon, score):
    command = [BUILD / "emactl", "--socket", daemon.url, "watch", "net", "--until-end", "--dir", daemon.directory]
    command += ["--exec", "echo {step} >> steps; echo accuracy: 1", *["--score", "accuracy"] * score]
    subprocess.run(command, cwd=daemon.directory, check=True, timeout=WAIT_SECONDS)
    return list(map(int, (daemon.directory / "steps").read_text().split()))


@pytest.mark.long
@pytest.mark.parametrize(("watch", "score"), list(itertools.product([by_python, by_emactl], [False, True])))
def test_a_watch_gets_no_version_that_may_be_undone(own_daemon, client, watch, score):
    first = attempt(client, 1)[0]
    with ThreadPoolExecutor(1) as pool, load(job(client), first):
        failed = client.status()["counters"]["requests_failed"]
        steps = pool.submit(watch, own_daemon, score)
        wait_until(lambda: steps.done() or client.status()["counters"]["requests_failed"] > failed + 1)
    assert steps.result() == [9]


@pytest.mark.long
@pytest.mark.parametrize(("index", "steps"), [(0, []), (2, [9])])
def test_the_score_of_another_process_does_not_cancel_the_undo(own_daemon, client, index, steps):
    state = attempt(client, 1)[index]
    before = state_of(client, "net")
    with evaluating(own_daemon, [state]) as process:
        with client.view("net") as view:
            view.score(recall=1)
        process.communicate(b"\n")
    after = state_of(client, "net")
    assert [step for step, _ in after["scores"].pop("recall", [])] == steps
    after["best"].pop("recall", None)
    if not steps:  # The score is of an earlier step. It stays with the loaded copy, which is archived.
        (_, archived), after["archived"] = after["archived"][0], after["archived"][1:]
        assert archived["scores"]["recall"] == [(3, 1)] and archived["best"]["recall"][0] == 3
    assert after == before


@pytest.mark.long
@pytest.mark.parametrize("is_announced", [False, True])
@pytest.mark.parametrize("loaded", ["an earlier step", "another run"])
def test_a_late_score_reaches_the_run_that_a_load_has_displaced(own_daemon, client, loaded, is_announced):
    other, own = attempt(client, 2)[0], attempt(client, 1)[0]
    before = state_of(client, "net")
    with emad.Client(own_daemon.url) as evaluator, warnings.catch_warnings():
        warnings.simplefilter("error", emad.MetricWarning)
        views = evaluator.watch("net", score=is_announced)
        view = next(views)
        with evaluating(own_daemon, [other if loaded == "another run" else own]) as process:
            archived = f"net@run-{before['run']['id']}"
            assert "recall" not in client.scores(archived)
            view.score(recall=1)
            assert "recall" in client.scores(archived) and "recall" not in client.scores("net")
            own_daemon.kill()
            process.kill()
        own_daemon.start()
    after = state_of(client, "net")
    assert after["scores"].pop("recall") == [(9, 1)] and after["best"].pop("recall")[0] == 9
    assert after == before


def test_only_a_job_that_has_updated_finishes_a_run(client):
    training = job(client).train(3)
    last = training.saved()
    with contextlib.suppress(ZeroDivisionError), training.ema:
        raise ZeroDivisionError
    load(job(client), last).close()
    job(client, resume="must").ema.close()
    assert not client.show("net")["closed"]
    training = job(client)
    with load(training, last):
        training.train(1)
        training.ema.flush()
        load(training, last)
    wait_until(lambda: client.show("net")["closed"])


@pytest.mark.parametrize(("steps", "is_closed"), [(1, False), (5, True)])
def test_a_job_that_trains_on_after_a_warning_finishes_its_run(own_daemon, client, steps, is_closed):
    weights = {"w": np.ones(2, np.float32)}
    with client.trainer("net", weights) as trainer:
        for step in range(1, 6 + steps):
            trainer.push(step, weights, wait=True)
            if step == 5:
                own_daemon.signal(signal.SIGUSR1)
                wait_until(lambda: client.show("net")["checkpoint"]["step"])
    assert client.show("net")["closed"] == is_closed


REPLICAS = f"""
import sys, torch, emad.torch
import torch.distributed as dist

dist.init_process_group("gloo")
model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
wrapper, state = torch.nn.parallel.DistributedDataParallel(model), torch.load(sys.argv[1])
with emad.torch.ModelEMA(wrapper, 0.9, tau=2, profiles={PROFILES}, name="net", timeout={WAIT_SECONDS}) as ema:
    ema.load_state_dict(torch.load(sys.argv[1]))
    ema.flush()
    dist.barrier()
    if dist.get_rank() == 0:
        ema.close()
    dist.barrier()
    if dist.get_rank() == 1:
        torch.testing.assert_close(ema.state_dict()["ema"], state["ema"], rtol=0, atol=0)
dist.barrier()
dist.destroy_process_group()
"""


@need_gloo
@pytest.mark.long
def test_a_replica_reads_the_loaded_ema_after_rank_0_has_closed(own_daemon, client, tmp_path):
    torch.save(attempt(client, 1)[0], tmp_path / "early.pt")
    before = state_of(client, "net")
    run_ranks(own_daemon, ["-c", REPLICAS, tmp_path / "early.pt"])
    assert state_of(client, "net") == before


# ---- guesses ----


@pytest.mark.long
def test_a_restart_from_averaged_weights_gets_no_later_version(client):
    first = job(client).train(3)
    saved = copy.deepcopy((first.ema.ema.state_dict(), first.optimizer.state_dict()))
    first.train(10).ema.close()
    results = []
    for name in ("net", "new"):
        model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
        model.load_state_dict(saved[0])
        optimizer = torch.optim.Adam(model.parameters(), 0)
        model(torch.ones(2, 3)).sum().backward()
        for _ in range(3):
            optimizer.step()
        options = {"profiles": PROFILES, "optimizer": optimizer, "name": name, "client": client}
        with emad.torch.ModelEMA(model, 0.9, tau=2, **options) as ema:
            with pytest.warns(emad.ResumeWarning):
                ema.update(model)
            results.append((ema.updates, plain(dict(ema.state_dict()["ema"]))["0.weight"]))
    assert results[0] == results[1]

"""A loaded state belongs to the job alone until its next update. test_private_loads_ranks.py has several ranks."""

import contextlib
import copy
import gc
import threading
import warnings
from concurrent.futures import ThreadPoolExecutor

import emad.torch
import pytest
import torch
from conftest import WAIT_SECONDS, DaemonProcess
from ema_classes import KINDS, Training, plain
from emad._calls import name_calls
from emad._ema import session
from emad._ema.resume import names
from emad._files.torch_files import map_safetensors
from name_state import state_of
from test_evaluation_undo import directories, wait_until

PROFILES = {"slow": "power:std=0.1,snapshot=2"}
EACH_KIND = [pytest.param(kind, marks=[pytest.mark.long] * (kind != "ModelEMA")) for kind in KINDS]


@pytest.fixture(autouse=True)
def separate_jobs(monkeypatch):
    """Each EMA counts as one of another process, and a name that is in use is not waited for."""
    monkeypatch.setattr(names, "_holders_of", lambda _: [])
    monkeypatch.setattr(names, "use_of", lambda _: names.Use())
    monkeypatch.setattr(names, "PATIENCE_SECONDS", 0)


def job(client, name, kind="ModelEMA", seed=0, **options):
    return Training(kind, seed, name=name, client=client, **{"profiles": PROFILES, **options})


def checkpoint_of(training):
    states = training.model.state_dict(), training.optimizer.state_dict(), training.ema.state_dict()
    return copy.deepcopy((*states, training.steps))


def resume(training, checkpoint, with_ema=True):
    model, optimizer, ema, training.steps = copy.deepcopy(checkpoint)
    training.model.load_state_dict(model)
    training.optimizer.load_state_dict(optimizer)
    if with_ema:
        training.ema.load_state_dict(ema)
    return training


def trained(client, name, kind="ModelEMA", **options):
    """Returns the open job, its checkpoints of the steps 3, 6 and 9, and the EMA at these."""
    training, checkpoints, shown = job(client, name, kind, **options), [], []
    for epoch in range(3):
        checkpoints.append(checkpoint_of(training.train(3)))
        shown.append(training.shown())
        training.ema.score(accuracy=epoch)
        client.checkpoint(name)
    return training, checkpoints, shown


def finished(client, name, kind="ModelEMA", **options):
    training, checkpoints, shown = trained(client, name, kind, **options)
    training.ema.close()
    wait_until(lambda: client.show(name)["closed"])
    client.checkpoint(name)
    return checkpoints, shown


def still_open(state):
    """A state_of() as it is while a job holds a loaded state under the name."""
    return {**state, "closed": False}


def is_in_use(client, name):
    return any(row["present"] for row in client.show(name)["ranks"])


# ---- what others see ----


@pytest.mark.parametrize("kind", EACH_KIND)
@pytest.mark.parametrize("with_ema", [True, False], ids=["state", "weights alone"])
def test_readers_get_the_run_during_an_evaluation(client, name, kind, with_ema):
    checkpoints, shown = finished(client, name, kind)
    before = state_of(client, name)
    for index in (1, 2):
        evaluation = resume(job(client, name, kind, 1), checkpoints[index], with_ema)
        assert evaluation.shown() == shown[index] and evaluation.ema.name == name
        assert not is_in_use(client, name)
        assert state_of(client, name) == still_open(before)
        evaluation.ema.close()
        assert [view.step for view in client.watch(name, until_end=True, timeout=WAIT_SECONDS)] == [9]
    assert state_of(client, name) == before


def test_weights_of_an_archived_run_do_not_restore_it_for_a_read(client, name):
    checkpoints, shown = finished(client, name)
    job(client, name, seed=1).train(2).ema.close()
    client.checkpoint(name)
    before, evaluation = state_of(client, name), job(client, name, seed=2)
    assert resume(evaluation, checkpoints[2], with_ema=False).shown() == shown[2]
    assert state_of(client, name) == still_open(before)


@pytest.mark.parametrize("kind", EACH_KIND)
def test_a_job_that_tests_its_best_checkpoint_finishes_its_run_as_it_has_trained_it(client, name, kind):
    training, checkpoints, shown = trained(client, name, kind)
    before = state_of(client, name)
    assert resume(training, checkpoints[0]).shown() == shown[0]
    assert state_of(client, name) == before and is_in_use(client, name)
    training.ema.close()
    assert [view.step for view in client.watch(name, until_end=True, timeout=WAIT_SECONDS)] == [9]
    ignored = {"closed": None, "checkpoints": None}
    assert {**state_of(client, name), **ignored} == {**before, **ignored}


def test_a_loop_over_checkpoints_writes_nothing(own_daemon):
    with emad.Client(own_daemon.url, WAIT_SECONDS) as client:
        checkpoints, shown = finished(client, "net")
        evaluation = job(client, "net", seed=1)
        resume(evaluation, checkpoints[0]).shown()
        client.checkpoint("net")
        before = directories(own_daemon), client.history("net")["generations"]
        for index in [1, 0, 2] * 4:
            assert resume(evaluation, checkpoints[index]).shown() == shown[index]
        assert [row["model"] for row in client.list()["models"]] == ["net"]
        assert (directories(own_daemon), client.history("net")["generations"]) == before


@pytest.mark.filterwarnings("ignore:.*lacks the profiles")
@pytest.mark.parametrize("options", [{"dtype": torch.bfloat16}, {"resume": "never", "profiles": {"fast": "swa"}}])
def test_an_evaluation_in_another_dtype_or_with_other_profiles_leaves_the_run(client, name, options):
    state = finished(client, name)[0][0][2]
    before, options = state_of(client, name), dict(options)
    model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3)).to(options.pop("dtype", None))
    with emad.torch.ModelEMA(model, 0.9, tau=2, name=name, client=client, **{"profiles": PROFILES, **options}) as ema:
        ema.load_state_dict(state)
        assert plain(dict(ema.state_dict()["ema"])) == plain(dict(state["ema"]))
        assert state_of(client, name) == still_open(before)


def test_a_score_of_another_process_stays_while_a_job_has_that_step_loaded(client, name):
    checkpoints, _ = finished(client, name)
    with resume(job(client, name, seed=1), checkpoints[1]).ema as ema:
        ema.state_dict()
        with client.view(name, step=6) as view:
            view.score(recall=1)
    assert [row["step"] for row in client.scores(name)["recall"]["scores"]] == [6]


# ---- what the job sees ----


def tied_layers():
    layers = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3), torch.nn.Linear(3, 3))
    layers[2].weight = layers[0].weight
    return layers


STORAGE = {
    "plain": {},
    "rules": {"profiles": {"slow": "constant:decay=0.5;copy=*.bias;freeze=1.weight;drop=*.running_mean"}},
    "without buffers": {"profiles": {"slow": "diffusers"}},
    "model's precision": {"precision": "model"},
    "float64": {"precision": "f64"},
}


@pytest.mark.long
@pytest.mark.quick("plain-dtype0")
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
@pytest.mark.parametrize("storage", STORAGE)
def test_each_read_gives_what_the_daemon_would(client, name, tmp_path, dtype, storage):
    """The daemon serves the state after flush(). It was saved from a float32 model with other rules."""

    def exact(tensors):
        return {key: (value.dtype, value.tolist()) for key, value in tensors.items()}

    def reads():
        state = ema.state_dict()
        found = [exact(state["ema"]), exact(state["emad"]["profiles"]["slow"]), state["updates"]]
        found.append(exact(ema.ema.state_dict()))
        for profile in ("ema", "slow"):
            with ema.average_parameters(model, profile):
                found.append(exact(model.state_dict()))
            for options in ({}, {"dtype": torch.float16, "tied_once": True}):
                with warnings.catch_warnings():
                    warnings.simplefilter("ignore", emad.ModelWarning)  # of what the profile drops
                    found.append(ema.save(tmp_path / "ema.safetensors", profile, **options).step)
                found.append(exact(map_safetensors(tmp_path / "ema.safetensors")[0]))
        return found

    training = job(client, name, layers=tied_layers)
    state = training.train(3).saved()
    training.train(3).ema.close()
    model, options = tied_layers().to(dtype), {"profiles": PROFILES, **STORAGE[storage]}
    with emad.torch.ModelEMA(model, 0.9, tau=2, name=name, client=client, **options) as ema:
        ema.load_state_dict(state)
        private = reads()
        with pytest.raises(emad.NoProfileError):
            ema.save(tmp_path / "ema.safetensors", "absent")
        ema.flush()
        assert client.show(name)["step"] == 3
        assert private == reads()


def test_the_job_has_a_copy_of_the_state(client, name):
    checkpoints, shown = finished(client, name)
    evaluation, state = job(client, name, seed=1), checkpoints[0][2]
    evaluation.ema.load_state_dict(state)
    state["ema"]["0.weight"].zero_()
    assert evaluation.shown() == shown[0]


def test_a_state_that_is_saved_meanwhile_resumes_the_run_of_the_loaded_one(client, name):
    checkpoints, shown = finished(client, name)
    with (evaluation := resume(job(client, name, seed=1), checkpoints[1])).ema:
        again = checkpoint_of(evaluation)
    assert again[2]["emad"]["header"] == checkpoints[1][2]["emad"]["header"]
    assert resume(job(client, name, seed=2), again).train(3).shown() == shown[2]
    assert [row["step"] for row in client.scores(name)["accuracy"]["scores"]] == [3, 6]


def test_a_state_without_a_header_gets_the_other_profiles_of_its_step(client, name):
    checkpoints, _ = finished(client, name)
    state, before, evaluation = checkpoints[1][2], state_of(client, name), job(client, name, seed=1)
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.EmadWarning)
        ema = resume(evaluation, checkpoints[1], with_ema=False).ema
        ema.load_state_dict({"ema": dict(state["ema"]), "updates": 6})
    assert plain(evaluation.saved()["emad"]["profiles"]) == plain(state["emad"]["profiles"])
    assert state_of(client, name) == still_open(before)


@pytest.mark.parametrize(
    ("value", "error", "options"),
    [
        (torch.full((3,), torch.nan), emad.RefusedError, {}),
        (torch.full((3,), torch.inf), emad.RefusedError, {"schedule": "yolo;drop=1.running_*", "guards": "loss_max=9"}),
        (torch.zeros(4), emad.ManifestError, {}),
    ],
)
@pytest.mark.filterwarnings("ignore:.*because schedule=")
def test_an_error_of_the_state_comes_from_the_load(client, name, value, error, options):
    training, checkpoints, shown = trained(client, name, **options)
    with pytest.raises(error):
        training.ema.load_state_dict({"ema": {**checkpoints[0][2]["ema"], "0.bias": value}, "updates": 3})
    assert training.shown() == shown[2] and training.ema.updates == 9


# ---- training on ----


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
@pytest.mark.parametrize("reads", [False, True])
@pytest.mark.parametrize("has_trained", [False, True])
def test_nothing_is_lost_if_the_daemon_dies_before_the_update(own_daemon, reads, has_trained):
    with emad.Client(own_daemon.url, WAIT_SECONDS) as client:
        training, checkpoints, _ = trained(client, "net")
        if not has_trained:
            training.ema.close()
            training = job(client, "net", seed=1)
        resume(training, checkpoints[0])
        if reads:
            training.shown()
        own_daemon.kill()
        if reads:
            assert plain(training.saved()) == plain(checkpoints[0][2])
        own_daemon.start()
        assert plain(training.train(3).saved()) == plain(checkpoints[1][2])


@pytest.mark.long
@pytest.mark.parametrize("has_trained", [False, True])
def test_a_resume_needs_no_more_of_the_daemons_memory_than_the_training(tmp_path, has_trained):
    def layers():
        return torch.nn.Sequential(torch.nn.Linear(3, 1 << 18), torch.nn.Linear(1 << 18, 3))

    daemon = DaemonProcess(tmp_path, "[limits]\nmemory-max=40M\n")  # five times the model
    daemon.start()
    try:
        with emad.Client(daemon.url, WAIT_SECONDS) as client, warnings.catch_warnings():
            warnings.simplefilter("error", emad.DaemonWarning)
            training = job(client, "net", layers=layers, profiles=None)
            early = checkpoint_of(training.train(1))
            expected = training.train(1).saved()["ema"]
            if not has_trained:
                training.ema.close()
                training = job(client, "net", layers=layers, profiles=None)
            resume(training, early).saved()
            torch.testing.assert_close(training.train(1).saved()["ema"], expected, rtol=0, atol=0)
    finally:
        daemon.kill()


def test_what_is_written_into_the_module_after_training_is_kept(client, name):
    training, checkpoints, _ = trained(client, name)
    training.ema.ema.load_state_dict(checkpoints[0][2]["ema"])
    training.ema.close()
    with client.view(name) as view:
        assert (view.step, plain(dict(view.state_dict()))) == (9, plain(dict(checkpoints[0][2]["ema"])))


@pytest.mark.parametrize(
    "use", [lambda ema: ema.score(loss=1), lambda ema: (ema.ema[0].bias.zero_(), ema.state_dict())]
)
@pytest.mark.parametrize(("index", "warns"), [(0, True), (2, False)])
def test_an_edit_or_a_score_applies_the_load_and_warns_of_a_rollback(client, name, recwarn, use, index, warns):
    checkpoints, _ = finished(client, name)
    with resume(job(client, name, seed=1), checkpoints[index]).ema as ema:
        use(ema)
    assert client.show(name)["step"] == 3 + 3 * index
    categories = [one.category for one in recwarn if issubclass(one.category, emad.EmadWarning)]
    assert categories == [emad.ResumeWarning] * warns


def test_missing_profiles_continue_from_their_snapshots_of_the_step(client, name):
    training, states = job(client, name), []
    for _ in range(6):
        states.append(checkpoint_of(training.train(2)))
        wait_until(lambda: not client.show(name)["snapshot_pending"])
    training.ema.close()
    training = resume(job(client, name, seed=1), states[0], with_ema=False)
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.EmadWarning)
        training.ema.ema.load_state_dict(states[0][2]["ema"])
        training.ema.updates = 2
        assert plain(training.train(10).saved()) == plain(states[-1][2])


# ---- the name ----


def as_yolo_does(training, checkpoint):
    resume(training, checkpoint, with_ema=False).ema.ema.load_state_dict(checkpoint[2]["ema"])
    training.ema.updates = checkpoint[3]


@pytest.mark.parametrize(("kind", "load"), [*((kind, resume) for kind in KINDS), ("ModelEMA", as_yolo_does)])
@pytest.mark.parametrize("index", [1, 2])
@pytest.mark.long
def test_a_job_keeps_its_name_from_the_load_to_the_first_update(client, name, kind, load, index):
    checkpoints, _ = finished(client, name, kind)
    load(training := job(client, name, kind, 1), checkpoints[index])
    training.step()
    with pytest.raises(emad.ExistsError):
        job(client, name, kind)
    training.update()
    assert training.ema.name == name


@pytest.mark.parametrize("load", [resume, as_yolo_does])
def test_a_training_takes_the_name_that_an_evaluation_has_given_back(client, name, load):
    checkpoints, shown = finished(client, name)
    load(evaluation := job(client, name, seed=1), checkpoints[0])
    assert evaluation.shown() == shown[0]
    training = resume(job(client, name, seed=2), checkpoints[1]).train(3)
    assert (training.shown(), evaluation.shown()) == (shown[2], shown[0])
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        assert evaluation.train(3).shown() == shown[1]
    assert emad.UsageWarning in [one.category for one in caught]
    assert (training.ema.name, evaluation.ema.name) == (name, f"{name}-2")
    assert training.train(1).saved()["updates"] == 10


def test_a_job_that_has_read_takes_its_free_name_again(client, name):
    checkpoints, shown = finished(client, name)
    training = resume(job(client, name, seed=1), checkpoints[1])
    training.shown()
    assert (training.train(3).shown(), training.ema.name) == (shown[2], name)
    assert [row["step"] for row in client.scores(name)["accuracy"]["scores"]] == [3, 6]


def is_closed(client, name):
    return next(row["closed"] for row in client.list()["models"] if row["model"] == name)


@pytest.mark.parametrize("gives_optimizer", [True, False])
@pytest.mark.parametrize("end", ["trains", "closes", "is collected", "loses the name"])
def test_evaluators_wait_while_a_job_validates_what_it_has_loaded(client, name, gives_optimizer, end):
    checkpoints, _ = finished(client, name)
    training = resume(job(client, name, seed=1, gives_optimizer=gives_optimizer), checkpoints[2])
    training.shown()
    assert not is_in_use(client, name) and not is_closed(client, name)
    if end == "loses the name":
        with job(client, name, seed=2).train(1).ema, pytest.warns(emad.UsageWarning):
            training.train(1)
    elif end == "is collected":
        del training
        gc.collect()
    else:
        training.train(end == "trains").ema.close()
    wait_until(lambda: is_closed(client, name))


def test_evaluators_also_wait_if_the_run_is_only_on_disk(own_daemon):
    with emad.Client(own_daemon.url, WAIT_SECONDS) as client:
        finished(client, "net")
        own_daemon.stop(), own_daemon.start()
        wait_until(lambda: is_closed(client, "net"))
        name_calls.keep_run_open(client, "ne", client), name_calls.keep_run_open(client, "net2", client)
        assert is_closed(client, "net")
        name_calls.keep_run_open(client, "net", client)
        assert not is_closed(client, "net")


def test_of_two_jobs_that_find_a_name_free_one_gets_it(daemon, name, monkeypatch):
    """The first is held up between its look and its registration."""
    has_looked, may_go_on, users = threading.Event(), threading.Event(), names._users

    def look(*arguments):
        found = users(*arguments)
        if not has_looked.is_set():
            has_looked.set()
            may_go_on.wait(WAIT_SECONDS)
        return found

    monkeypatch.setattr(names, "_users", look)
    monkeypatch.setattr(names, "_locks", type("Locks", (), {"setdefault": lambda *given: given[-1]})())
    with ThreadPoolExecutor(1) as pool:
        first = pool.submit(Training, "ModelEMA", name=name, url=daemon.url)
        has_looked.wait(WAIT_SECONDS)
        try:
            with pytest.raises(emad.ExistsError):
                Training("ModelEMA", name=name, url=daemon.url)
        finally:
            may_go_on.set()
    assert first.result().train(2).saved()["updates"] == 2


@pytest.mark.parametrize("count", [None, 0, 50], ids=["resumes", "starts anew", "skips ahead"])
def test_a_name_never_looks_free_while_its_job_registers_again(daemon, client, name, monkeypatch, count):
    training, checkpoints, _ = trained(client, name)
    open_trainer, could_look = session.open_trainer, []

    def register(*arguments, **options):
        could_look.append(name_calls.lock(waiting, name))
        name_calls.unlock(waiting, name)
        return open_trainer(*arguments, **options)

    monkeypatch.setattr(session, "open_trainer", register)
    with emad.Client(daemon.url, WAIT_SECONDS) as waiting:
        if count is None:
            resume(training, checkpoints[0])
        else:
            training.ema.updates = count
        training.train(1)
        assert could_look and not any(could_look)
        assert name_calls.lock(waiting, name)


def test_the_lock_of_a_name_ends_with_its_connection(daemon, client, name):
    with emad.Client(daemon.url, WAIT_SECONDS) as other:
        assert name_calls.lock(other, name) and name_calls.lock(other, name)
        name_calls.unlock(client, name)
        assert not name_calls.lock(client, name)
        with pytest.raises(emad.LimitError):
            for number in range(1000):
                name_calls.lock(other, f"{name}-{number}")
    wait_until(lambda: name_calls.lock(client, name))
    name_calls.unlock(client, name)


@pytest.mark.parametrize("kind", EACH_KIND)
@pytest.mark.parametrize("gives_optimizer", [True, False])
def test_an_ema_that_is_constructed_again_starts_anew(client, name, monkeypatch, kind, gives_optimizer):
    monkeypatch.undo()
    training = Training(kind, name=name, client=client, gives_optimizer=gives_optimizer).train(3)
    training.ema = training.make()
    is_new = kind == "EMAModel" and not gives_optimizer  # which starts from the parameters that it was given
    with contextlib.nullcontext() if is_new else pytest.warns(emad.ResumeWarning, match="resume='must'"):
        training.train(1).ema.flush()
    assert client.show(name)["step"] == 1
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.EmadWarning)
        state = training.saved()
        training.ema = training.make()
        training.ema.load_state_dict(state)
        training.train(1)
        for choice in ("must", "never"):
            training.ema = training.make(resume=choice)
            training.train(1)

"""A training begins under a name that has an average: does that go on, has training gone back, or is it another one?"""

import contextlib
import copy
import functools
import logging
import subprocess
import sys
import warnings

import emad
import emad.torch
import pytest
import torch
from conftest import WAIT_SECONDS, DaemonProcess, stand_still
from emad._ema import first_step
from emad._ema.resume import names
from emad._models import optimizers
from ports import free_port
from users_script import HALF, Script, bring_back, reasons, said, same, whole

# The newest snapshot


@pytest.mark.parametrize("options", [{}, {"loads_late": True}, {"gives": False}, {"gives": False, "loads_late": True}])
def test_an_average_goes_on_behind_the_snapshot_that_training_begins_with(client, name, caplog, options):
    script = Script(client, name)
    checkpoint = script.train(1, 8)
    script.end()
    script = Script(client, name, seed=1, checkpoint=checkpoint, **options)
    script.train(9, 12)
    assert same(script.end(), whole(client, name))
    assert reasons(caplog) == ["newest_weights"]


@pytest.mark.parametrize("gives", [True, False])
def test_an_average_goes_on_though_the_first_step_is_left_out(client, name, gives):
    """A gradient scaler that begins anew skips the optimizer's first step, but the script calls update() all the same."""
    script = Script(client, name)
    checkpoint = script.train(1, 8)
    script.end()
    script = Script(client, name, seed=1, checkpoint=checkpoint, gives=gives, loads_late=True)
    script.ema.update(script.model)
    assert script.ema.updates == 9
    script.end()


def test_changed_buffers_do_not_begin_an_average_anew(client, name):
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        ema.update(model)
    with emad.torch.ModelEMA(model, name=name, client=client, optimizer=optimizer) as ema:
        optimizer.load_state_dict(optimizer.state_dict())
        model(torch.randn(8, 4))  # the first forward pass changes the running means
        ema.update(model)
        assert ema.updates == 2


# An earlier one


@pytest.mark.parametrize("optimizer", [torch.optim.Adam, torch.optim.SGD])
@pytest.mark.parametrize("way", ["weights", "updates", "rounded"])
@pytest.mark.parametrize("stored", [None, 3, 5])
def test_a_training_that_went_back_has_nothing_of_the_abandoned_steps(client, name, optimizer, way, stored):
    """It goes back from step 9 to step 5. The daemon has step 9 and maybe step `stored`."""
    script, expected = Script(client, name, optimizer=optimizer), None
    for step in range(1, 6):
        checkpoint = script.train(step, step)
        if step == stored:
            expected = script.average()
            script.ema.score(accuracy=1)
    script.train(6, 9)
    script.end()
    if way == "rounded":
        checkpoint["model"] = {key: value.bfloat16().float() for key, value in checkpoint["model"].items()}
    options = {} if way == "weights" else {"updates": 5}
    if options:
        script = Script(client, name, optimizer=optimizer, checkpoint=checkpoint, **options)
    else:
        script = Script(client, name, optimizer=optimizer, checkpoint=checkpoint, loads_late=True)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        if expected or optimizer is torch.optim.Adam:
            assert same(script.average(), expected or checkpoint["model"])
        start = expected or (checkpoint["model"] if options or optimizer is torch.optim.Adam else script.average())
        weights = script.train(6, 6)["model"]
    assert any(one.category is emad.ResumeWarning for one in caught) != (stored == 5)
    assert script.ema.updates == (6 if expected or options else 1)
    share = 0.5 ** (6 - stored) if expected else 0.5
    torch.testing.assert_close(script.end(), {key: share * start[key] + (1 - share) * weights[key] for key in start})
    assert 9 in [row["step"] for row in client.history(name)["archived"]]


@pytest.mark.parametrize("optimizer", [torch.optim.Adam, functools.partial(torch.optim.SGD, momentum=0.5)])
@pytest.mark.parametrize("averaged", [range(1, 10), range(3, 10), range(5, 10), range(1, 10, 3)], ids=str)
def test_rounded_weights_of_an_unknown_step_start_a_new_ema(client, name, optimizer, averaged):
    """The optimizer's count of 5 is before, at or after the run's last step, which is abandoned in each case."""
    script, checkpoints = Script(client, name, optimizer=optimizer), {}
    for step in range(1, 10):
        script.ema.enabled = step in averaged
        checkpoints[step] = script.train(step, step)
        script.ema.score(accuracy=step)
    script.end()
    checkpoint = checkpoints[5]
    start = checkpoint["model"] = {key: value.bfloat16().float() for key, value in checkpoint["model"].items()}
    script = Script(client, name, optimizer=optimizer, checkpoint=checkpoint, loads_late=True)
    with pytest.warns(emad.ResumeWarning, match="new EMA.*match no step.*updates="):
        weights = script.train(6, 6)["model"]
    assert script.ema.updates == 1
    torch.testing.assert_close(script.end(), {key: (start[key] + weights[key]) / 2 for key in start})


def test_a_stored_model_that_is_tuned_with_a_new_optimizer_begins_anew(client, name):
    script = Script(client, name)
    checkpoint = script.train(1, 5)
    script.train(6, 40)
    script.end()
    del checkpoint["optimizer"]
    script = Script(client, name, checkpoint=checkpoint)
    with pytest.warns(emad.ResumeWarning, match="no optimizer state"):
        script.train(1, 4)
    assert script.ema.updates == 4
    alone = Script(client, f"{name}/alone", checkpoint=checkpoint)
    alone.train(1, 4)
    assert same(script.end(), alone.end())


def test_no_step_counts_twice_when_a_script_asks_to_go_back(client, name):
    script = Script(client, name)
    checkpoint = script.train(1, 5)
    script.train(6, 10)
    script.end()
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.ResumeWarning)
        script = Script(client, name, checkpoint=checkpoint, updates=5, rewind="back")
        script.train(6, 12)
    assert same(script.end(), whole(client, name))


@pytest.mark.parametrize("optimizer", [torch.optim.Adam, functools.partial(torch.optim.SGD, momentum=0.9)])
def test_training_that_went_back_to_a_step_that_was_left_out_is_told_what_to_do(client, name, optimizer):
    options = {"every": 4, "optimizer": optimizer}
    script = Script(client, name, **options)
    checkpoint = script.train(1, 6)
    script.train(7, 9)
    script.end()
    script = Script(client, name, checkpoint=checkpoint, **options)
    with pytest.warns(emad.ResumeWarning):
        script.train(7, 12)
    assert script.ema.updates == 6
    script.end()
    script = Script(client, name, checkpoint=checkpoint, updates=6, rewind="back", **options)
    script.train(7, 12)
    assert script.ema.updates == 12
    script.end()


def test_the_steps_of_an_optimizer_do_not_tell_how_far_rarer_updates_were(client, name):
    script = Script(client, name)
    script.train(1, 4)
    script.ema.enabled = False
    checkpoint = script.train(5, 6)
    script.ema.enabled = True
    script.train(7, 7)
    script.end()
    script = Script(client, name, checkpoint=checkpoint)
    with pytest.warns(emad.ResumeWarning):
        script.train(7, 7)
    assert script.ema.updates == 1
    script.end()
    assert [row["step"] for row in client.history(name)["archived"]] == [5]


# Another training begins under the name


@pytest.mark.parametrize("gives", [True, False])
@pytest.mark.parametrize("seed", [0, 1])
def test_a_cell_that_is_run_again_begins_anew(client, name, caplog, gives, seed):
    """seed 0: the new training has the very weights that the average began with."""
    script = Script(client, name)
    script.train(1, 8)
    script.end()
    script = Script(client, name, seed=seed, gives=gives)
    assert "if you load a checkpoint of its run" in script.ema.report
    script.train(1, 12)
    assert script.ema.updates == 12 and "will continue if" not in script.ema.report
    assert same(script.end(), whole(client, name, seed=seed))
    assert f"emactl rollback {name} --run " in said(caplog) or "'" in name
    assert len(caplog.records) == 1


@pytest.mark.parametrize("gives", [True, False])
@pytest.mark.parametrize("optimizer", [torch.optim.Adam, torch.optim.SGD])
def test_a_second_stage_begins_anew_and_is_told_how_to_continue(client, name, gives, optimizer):
    first = Script(client, name, optimizer=optimizer)
    weights = {"model": first.train(1, 8)["model"]}
    first.end()
    second = Script(client, name, optimizer=optimizer, checkpoint=weights, gives=gives)
    assert same(second.average(), weights["model"])  # as a teacher is read
    with pytest.warns(emad.ResumeWarning, match="Starting a new EMA.*resume='must'"):
        second.train(1, 12)
    assert same(second.end(), whole(client, name, optimizer=optimizer, checkpoint=weights))
    assert [row["step"] for row in client.history(name)["archived"]] == [8]


def test_flags_in_an_optimizer_s_state_are_no_steps():
    """Every Learner of fastai marks the biases so."""
    model = torch.nn.Linear(4, 3)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    optimizer.state[model.bias].update(do_wd=False, force_train=True)
    assert optimizers.optimizer_facts([optimizer]) == ("fresh", None)
    model(torch.ones(4)).sum().backward()
    optimizer.step()
    assert optimizers.optimizer_facts([optimizer]) == ("stepped", None)


def test_first_weights_that_stood_still_for_some_steps_begin_an_average_anew(client, name):
    """Warming up often begins with a learning rate of 0."""
    model = torch.nn.Linear(4, 3)
    first = copy.deepcopy(model.state_dict())
    with emad.torch.ModelEMA(model, name=name, client=client, schedule=HALF) as ema:
        for step in range(6):
            if step > 2:
                torch.nn.init.constant_(model.weight, step)
            ema.update(model)
    model.load_state_dict(first)
    with emad.torch.ModelEMA(model, name=name, client=client, schedule=HALF) as ema:
        ema.update(model)
        assert ema.updates == 1


def test_weights_that_were_changed_by_hand_begin_with_those_of_the_registration(client, name):
    model = torch.nn.Linear(4, 3)

    def trained(name, begin):
        torch.nn.init.constant_(model.weight, begin)
        with emad.torch.ModelEMA(model, name=name, client=client, schedule=HALF) as ema:
            torch.nn.init.constant_(model.weight, begin + 2)
            ema.update(model)
            return ema.ema.weight.mean().item()

    assert trained(name, 1) == 2
    assert trained(name, 100) == 101


def test_a_script_that_only_reads_the_average_does_not_replace_it(client, name):
    script = Script(client, name)
    script.train(1, 4)
    average = script.end()
    with emad.torch.ModelEMA(copy.deepcopy(script.model), name=name, client=client, schedule=HALF) as ema:
        assert same(ema.state_dict()["ema"], average)
    with emad.torch.ModelEMA(other := torch.nn.Linear(4, 3), name=name, client=client, schedule=HALF) as ema:
        with pytest.warns(emad.ResumeWarning, match="raw weights.*resume='must'"):
            assert torch.equal(ema.ema(torch.ones(4)), other(torch.ones(4)))
        with pytest.warns(emad.ResumeWarning, match="score is not stored"):
            ema.score(accuracy=1)
    assert client.show(name)["step"] == 4 and not client.scores(name)
    script = Script(client, name, seed=1)
    assert not same(script.average(), average)  # a training, which has an optimizer, begins anew


@pytest.mark.parametrize("gives", [True, False])
def test_an_average_of_a_function_of_one_s_own_goes_on_with_the_optimizer(client, name, caplog, gives):
    """With a function of one's own the function's result is pushed, not the weights."""

    def trained(name, seed, first, last, checkpoint=None):
        torch.manual_seed(seed)
        model = torch.nn.Linear(4, 3)
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        if checkpoint:
            model.load_state_dict(checkpoint[0])
            optimizer.load_state_dict(checkpoint[1])
        averaged = emad.torch.AveragedModel(
            model,
            avg_fn=lambda average, weight, _: (average + weight) / 2,
            optimizer=optimizer if gives else None,
            name=name,
            client=client,
        )
        for step in range(first, last + 1):
            inputs = torch.randn(8, 4, generator=torch.Generator().manual_seed(step))
            optimizer.zero_grad()
            model(inputs).square().mean().backward()
            optimizer.step()
            averaged.update_parameters(model)
        average = copy.deepcopy(dict(averaged.module.state_dict()))
        averaged.close()
        return average, copy.deepcopy((model.state_dict(), optimizer.state_dict()))

    expected, _ = trained(f"{name}/whole", 0, 1, 8)
    _, checkpoint = trained(name, 0, 1, 5)
    assert same(trained(name, 1, 6, 8, checkpoint)[0], expected)
    assert reasons(caplog) == ["newest_weights"]
    assert same(trained(name, 0, 1, 8)[0], expected)
    assert reasons(caplog)[-1] == "initial_weights"


@pytest.mark.parametrize("converts", [True, False])
def test_a_model_of_another_dtype_goes_on_at_the_step_that_it_names(client, name, caplog, converts):
    """converts: the training goes on in bfloat16; otherwise another training begins."""
    script = Script(client, name)
    checkpoint = script.train(1, 8)
    average = script.end()
    model = torch.nn.Linear(4, 3).bfloat16()
    optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
    if converts:
        model.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
    start = copy.deepcopy(model.state_dict())
    with emad.torch.ModelEMA(model, name=name, client=client, optimizer=optimizer, schedule=HALF) as ema:
        if converts:
            ema.updates = 8
        model(torch.randn(8, 4).bfloat16()).square().mean().backward()
        optimizer.step()
        with pytest.warns(emad.ResumeWarning) if converts else contextlib.nullcontext():
            ema.update(model)
        assert ema.updates == (9 if converts else 1)
        expected = {
            key: ((average if converts else start)[key].float() + value.float()) / 2
            for key, value in model.state_dict().items()
        }
        torch.testing.assert_close(dict(ema.state_dict()["ema"]), expected)
    assert reasons(caplog) == ([] if converts else ["other_weights"])


def test_a_cell_that_is_run_again_with_another_width_begins_anew(client, name, caplog):
    script = Script(client, name)
    script.train(1, 8)
    average = script.end()

    def wider(**options):
        model = torch.nn.Linear(5, 3)
        return emad.torch.ModelEMA(model, name=name, client=client, **options), model

    with pytest.raises(emad.ManifestError, match='resume="adapt"'):
        wider(resume="must")
    optimizer = torch.optim.Adam([torch.zeros(1)])
    ema, model = wider(optimizer=optimizer)
    with ema:
        ema.update(model)
        assert ema.updates == 1
    assert reasons(caplog) == ["mismatch"]
    bring_back(client, name)
    with client.view(name) as view:
        assert view.step == 8 and same(average, view.state_dict())


@pytest.mark.parametrize("options", [{"schedule": "constant:decay=0.25"}, {"profiles": {"raw": "raw"}}])
@pytest.mark.parametrize("optimizer", [torch.optim.Adam, torch.optim.SGD])
def test_a_cell_that_is_run_again_with_other_schedules_begins_anew(client, name, caplog, options, optimizer):
    script = Script(client, name, optimizer=optimizer)
    script.train(1, 8)
    average = script.end()
    script = Script(client, name, optimizer=optimizer, **options)
    script.train(1, 12)
    assert same(script.end(), whole(client, name, optimizer=optimizer, **options))
    assert len(caplog.records) == 1 and reasons(caplog) == ["initial_weights"]
    bring_back(client, name)
    with client.view(name) as view:
        assert view.step == 8 and same(average, view.state_dict())


def test_a_cell_that_is_run_again_with_another_layer_begins_anew(client, name, caplog):
    for count in (1, 2, 1):
        model = torch.nn.Sequential(*(torch.nn.Linear(3, 3, bias=False) for _ in range(count)))
        with emad.torch.ModelEMA(
            model, name=name, client=client, optimizer=torch.optim.Adam(model.parameters())
        ) as ema:
            ema.update(model)
            assert ema.updates == 1
    assert reasons(caplog) == ["mismatch"] * 2


@pytest.mark.parametrize("options", [{}, {"loads_late": True}, {"gives": False}])
@pytest.mark.parametrize("last", [8, 9])
def test_a_training_that_goes_on_with_another_schedule_keeps_its_average(client, name, caplog, options, last):
    """last: the training had made a step since its checkpoint, or none."""
    script = Script(client, name)
    checkpoint, average = script.train(1, 8), script.average()
    script.train(9, last)
    script.end()
    script = Script(client, name, checkpoint=checkpoint, schedule="constant:decay=0.75", **options)
    weights = script.train(9, 9)["model"]
    assert script.ema.updates == 9
    torch.testing.assert_close(script.end(), {key: 0.75 * average[key] + 0.25 * weights[key] for key in average})
    assert "other decay schedules" in said(caplog)


def test_a_decay_that_is_changed_on_the_way_does_not_warm_up_again(client, name):
    script = Script(client, name, schedule=None, decay=0.9, tau=4)
    checkpoint = script.train(1, 8)
    average = script.end()
    script = Script(client, name, checkpoint=checkpoint, schedule=None, decay=0.8, tau=4)
    weights, decay = script.train(9, 9)["model"], script.ema.decay(9)
    torch.testing.assert_close(
        script.end(), {key: decay * average[key] + (1 - decay) * weights[key] for key in average}
    )


def test_a_script_that_only_reads_the_average_leaves_it_its_profiles(client, name):
    script = Script(client, name, schedule=f"{HALF};copy=bias", precision="f64", profiles={"raw": "raw"})
    script.train(1, 4)
    average, profiles = script.end(), client.show(name)["profiles"]
    with emad.torch.ModelEMA(copy.deepcopy(script.model), name=name, client=client) as ema:
        torch.testing.assert_close(dict(ema.state_dict()["ema"]), average, check_dtype=False)
    assert client.show(name)["profiles"] == profiles


def test_values_that_a_script_makes_the_average_go_on_by_the_script_s_schedule(client, name):
    script = Script(client, name)
    script.train(1, 4)
    script.end()
    script = Script(client, name, schedule="constant:decay=0.75")
    script.ema.ema = torch.nn.Linear(4, 3)
    average, weights = script.average(), script.train(5, 5)["model"]
    torch.testing.assert_close(script.end(), {key: 0.75 * average[key] + 0.25 * weights[key] for key in average})


@pytest.mark.parametrize("mistake", ["constant:decay=2", f"{HALF};melt=bias"])
def test_a_wrong_schedule_is_refused_at_once_also_where_the_name_has_an_average(client, name, mistake):
    Script(client, name).end()
    with pytest.raises((emad.ProfileError, emad.ScheduleError)):
        Script(client, name, schedule=mistake)


def test_other_schedules_are_refused_where_the_weights_cannot_tell_whether_the_average_goes_on(
    client, name, run, tmp_path
):
    script = Script(client, f"{name}/exported")
    script.ema.save(tmp_path / "average.safetensors")
    script.end()
    assert run("import", name, tmp_path / "average.safetensors", "--profile", "ema=constant:decay=0.75").returncode == 0
    with pytest.raises(emad.ProfileError, match='resume="adapt".*resume="never"'):
        Script(client, name)


def test_the_former_average_takes_no_weights_while_there_is_no_room_for_the_new_one(client, name, monkeypatch):
    script = Script(client, name)
    script.train(1, 8)
    average = script.end()
    script, make, refused = Script(client, name, seed=1), first_step.EngineTrainer, []

    def trainer(*arguments, **options):
        if len(refused) < 2:
            refused.append(options["resume"])
            raise emad.OutOfMemoryError("9 bytes are needed and 3 are available")
        return make(*arguments, **options)

    monkeypatch.setattr(first_step, "EngineTrainer", trainer)
    with pytest.warns(RuntimeWarning, match="9 bytes are needed.*averaging resumes once the problem is gone"):
        script.train(1, 1)
    with client.view(name) as view:
        assert view.step == 8 and same(average, view.state_dict())
    script.train(2, 5)
    assert refused == ["anew"] * 2 and script.ema.updates == 5
    script.end()
    bring_back(client, name)
    with client.view(name) as view:
        assert view.step == 8 and same(average, view.state_dict())


# The script says how to go on, or emad cannot know


def test_a_loaded_state_decides_how_the_average_goes_on(client, name, caplog):
    script = Script(client, name)
    checkpoint = script.train(1, 5)
    state = copy.deepcopy(script.ema.state_dict())
    script.train(6, 8)
    script.end()
    script = Script(client, name, checkpoint=checkpoint)
    script.ema.load_state_dict(state)
    script.train(6, 12)
    assert same(script.end(), whole(client, name))
    assert len(caplog.records) == 1 and reasons(caplog) == ["own_state"]


def test_weights_that_were_stored_in_another_dtype_go_on(client, name):
    script = Script(client, name)
    checkpoint = script.train(1, 5)
    script.end()
    checkpoint["model"] = {key: value.bfloat16() for key, value in checkpoint["model"].items()}
    script = Script(client, name, checkpoint=checkpoint, updates=5)
    with pytest.warns(emad.ResumeWarning):
        script.train(6, 6)
    assert script.ema.updates == 6


@pytest.mark.parametrize("resume", ["auto", "must", "adapt", "never"])
def test_a_given_resume_decides_whether_the_average_goes_on(client, name, resume):
    script = Script(client, name)
    script.train(1, 5)
    script.end()
    script = Script(client, name, seed=1, resume=resume)
    script.train(1, 1)
    assert script.ema.updates == (1 if resume == "never" else 6)


@pytest.mark.filterwarnings("error::emad.DaemonWarning")
def test_a_daemon_that_comes_back_does_not_begin_the_average_anew(own_daemon, name, caplog):
    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client:
        script = Script(client, name)
        script.train(1, 5)
        script.ema.flush()
        client.checkpoint(name)
        own_daemon.kill()
        own_daemon.start()
        script.train(6, 8)
        script.ema.flush()
        assert script.ema.updates == 8
        assert not [record for record in caplog.records if record.levelno >= logging.WARNING]


# A name in use


@pytest.fixture
def held(daemon, name):
    """Another process averages under the name."""
    program = (
        "import sys, torch, emad.torch\n"
        "model = torch.nn.Linear(4, 3)\n"
        f"ema = emad.torch.ModelEMA(model, name=sys.argv[2], url=sys.argv[1], timeout=240, schedule='{HALF}')\n"
        "ema.update(model); ema.flush(); print(flush=True); sys.stdin.read()\n"
    )
    process = subprocess.Popen(
        [sys.executable, "-c", program, daemon.url, name], stdin=subprocess.PIPE, stdout=subprocess.PIPE
    )
    process.stdout.readline()
    yield process
    process.kill()
    process.communicate()


def test_the_name_of_a_running_training_is_refused_with_a_free_one(client, name, held, monkeypatch):
    monkeypatch.setattr(names, "PATIENCE_SECONDS", 0.3)
    with pytest.raises(emad.ExistsError, match=f"is in use.*name='{name}-2'"):
        Script(client, name)
    client.trainer(name, {"w": torch.zeros(3)}, resume="never").close()  # a plain trainer takes the name over


@pytest.mark.long
def test_a_former_process_may_take_a_while_to_end(client, name, held, caplog):
    class Ends(logging.Handler):
        def emit(self, record):
            held.kill()

    logger, handler = logging.getLogger("emad"), Ends()
    logger.addHandler(handler)
    try:
        Script(client, name).train(1, 1)
    finally:
        logger.removeHandler(handler)
    assert "waiting up to 30 s" in said(caplog)


@pytest.mark.long
def test_a_training_whose_host_no_longer_answers_gives_way(tmp_path, name, monkeypatch):
    """The first training is stopped: its connection stands, but nothing comes over it."""
    monkeypatch.setattr(names, "PATIENCE_SECONDS", 2.0)
    url = f"tcp://127.0.0.1:{free_port()}"
    daemon = DaemonProcess(tmp_path, f"[network]\nlisten={url}\nanonymous=push\n")
    daemon.start()
    program = (
        "import sys, time, torch, emad.torch\n"
        "model = torch.nn.Linear(4, 3)\n"
        f"ema = emad.torch.ModelEMA(model, name=sys.argv[2], url=sys.argv[1], schedule='{HALF}')\n"
        "for step in range(1 << 30):\n"
        "    ema.update(model); time.sleep(0.005)\n"
        "    if step == 50: print(flush=True)\n"
    )
    with subprocess.Popen([sys.executable, "-c", program, url, name], stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        with emad.Client(daemon.url, timeout=WAIT_SECONDS) as client:
            with pytest.raises(emad.ExistsError, match="in use"):
                Script(client, name)
            stand_still(process.pid)
            Script(client, name).end()
        process.kill()
    assert daemon.stop() == 0


def test_of_two_averages_in_a_process_the_second_takes_the_name_and_the_first_another(client, name):
    first = Script(client, name)
    first.train(1, 5)
    second = Script(client, name, seed=1)
    second.train(1, 3)
    assert same(first.average(), whole(client, name, last=5))
    with pytest.warns(RuntimeWarning, match=f"continues as '{name}-2'"):
        first.train(6, 12)
    assert first.ema.name == f"{name}-2"
    assert same(first.end(), whole(client, name))
    assert same(second.end(), whole(client, name, seed=1, last=3))


def test_two_averages_that_begin_together_take_nothing_from_an_earlier_training(client, name):
    script = Script(client, name)
    script.train(1, 5)
    script.end()
    first, second = Script(client, name, seed=1), Script(client, name, seed=2)
    second.train(1, 3)
    with pytest.warns(RuntimeWarning, match=f"continues as '{name}-2'"):
        first.train(1, 3)
    assert first.ema.updates == 3
    assert same(first.end(), whole(client, name, seed=1, last=3))
    assert same(second.end(), whole(client, name, seed=2, last=3))


def test_two_averages_of_one_name_take_the_states_of_a_checkpoint(client, name):
    trained = [Script(client, f"{name}/{seed}", seed=seed) for seed in (0, 1)]
    for script in trained:
        script.train(1, 3)
    both = [Script(client, name, seed=seed) for seed in (2, 3)]
    with pytest.warns(RuntimeWarning, match=f"continues as '{name}-2'"):
        both[0].ema.load_state_dict(trained[0].ema.state_dict())
    both[1].ema.load_state_dict(trained[1].ema.state_dict())
    for script, other in zip(both, trained):
        script.load(other.train(4, 4))
        script.ema.update(script.model)
        assert script.ema.updates == 4
        assert same(script.average(), other.average())

"""The changelog's upgrade steps for training scripts work, with the code that the page prints."""

import copy
import signal
import warnings

import emad.torch
import numpy as np
import pytest
import torch
import torch.distributed.checkpoint as dcp
from advice import command_in, shell  # noqa: F401
from conftest import WAIT_SECONDS, wait_gone
from ema_classes import Training, plain
from pages import upgrade_step

pytestmark = pytest.mark.filterwarnings("ignore::emad.EmadWarning", "ignore:torch.distributed is")


def given(code, **names):
    """Keyword arguments as the page prints them."""
    return eval(f"dict({code})", names)


def call(thing, code, **names):
    return eval(f"thing.{code.removeprefix('.')}", {"thing": thing, **names})


@pytest.fixture
def job(client, name):
    """Starts the test's script again, after ending its last launch. It may load a model and an optimizer."""
    launches = []

    def launch(kind="ModelEMA", loads=None, parts=("model", "optimizer"), **options):
        if launches:
            launches[-1].ema.close()
        options = {"name": name, "client": client, "non_blocking": False, "seed": len(launches), **options}
        launches.append(made := Training(kind, **options))
        if loads:
            for part in parts:
                getattr(made, part).load_state_dict(copy.deepcopy(getattr(loads, part).state_dict()))
            made.steps = loads.steps
        return made

    yield launch
    launches[-1].ema.close()


def twin(client, steps, kind="ModelEMA"):
    """The EMA of the first launch, had it never been interrupted."""
    with (whole := Training(kind, client=client).train(steps)).ema:
        return whole.shown()


def test_the_interval_and_the_background_copy_come_back(job, client):
    for (option,) in upgrade_step("`every` is 1"), upgrade_step("no longer moves the copy"):
        assert job(seed=0, **given(option)).train(30).shown() == twin(client, 30)


def test_matching_weights_continue_a_run(job):
    (resume,) = upgrade_step("Matching weights alone")
    stage = job(loads=job().train(3), parts=["model"]).train(2)
    assert stage.ema.updates == 2
    assert (stage := job(loads=stage).train(1)).ema.updates == 3
    assert job(loads=stage, parts=["model"], **given(resume)).train(1).ema.updates == 4


def test_plain_sgd_resumes(client, name):
    (option,) = upgrade_step("Plain SGD has no state")
    model = torch.nn.Linear(2, 1)
    for launch in (1, 2):
        opt = torch.optim.SGD(model.parameters(), 0.1)
        with emad.torch.ModelEMA(model, name=name, client=client, **given(option + "opt", opt=opt)) as ema:
            if launch == 2:
                opt.load_state_dict(opt.state_dict())
            model(torch.ones(2)).backward()
            opt.step()
            ema.update(model)
            assert ema.updates == launch


def test_a_script_that_only_evaluates_gets_the_stored_ema(job):
    (resume,) = upgrade_step("A script that only evaluates")
    stored = job().train(3).shown()
    assert job().shown() != stored
    assert job(**given(resume)).shown() == stored


@pytest.mark.parametrize("use", ["read", "run"])
def test_an_evaluation_frees_the_name(job, client, name, use):
    (attribute,) = upgrade_step("`eval()` alone no longer frees")
    state = job("AveragedModel").train(3).saved()
    evaluation = job("AveragedModel").ema
    evaluation.load_state_dict(state)
    evaluation.eval()
    call(evaluation, attribute) if use == "read" else evaluation(torch.ones(2, 3))
    with (training := Training("AveragedModel", name=name, client=client).train(1)).ema:
        assert training.ema.name == name


def test_a_resume_with_the_state_is_exact(job, client):
    (state,) = upgrade_step("takes the newest stored version at or before")
    saved = copy.deepcopy(eval(state, {"ema": (first := job().train(3)).ema}))
    with (checkpoint := Training("ModelEMA", client=client).train(3)).ema:
        first.train(4)
    second = job(loads=checkpoint)
    second.ema.load_state_dict(saved)
    assert second.train(2).shown() == twin(client, 5)


@pytest.mark.parametrize("has_started", [False, True])
def test_a_checkpoint_in_half_precision_resumes(job, own_daemon, shell, has_started):  # noqa: F811
    updates, rollback = upgrade_step("If the weights match no step exactly")
    with emad.Client(own_daemon.url) as client:
        first = job(client=client).train(5)
        stored = first.shown()
        first.ema.close()
        first.model.half().float()
        if has_started:
            with pytest.warns(emad.ResumeWarning) as warned:
                job(loads=first, client=client).train(1).ema.close()
            shell.check(command_in(str(warned[0].message), rollback))
        second = job(loads=first, client=client, **given(updates + "5"))
        assert second.shown() == stored and second.train(1).ema.updates == 6
        second.ema.close()


@pytest.mark.parametrize("kind", ["ModelEMA", "ModelEmaV3"])
def test_a_loaded_average_gets_its_count(client, kind):
    assignment, update = upgrade_step("loaded without its count")
    model, average = torch.nn.Linear(2, 1), torch.nn.Linear(2, 1)
    options = {"use_warmup": True} if kind == "ModelEmaV3" else {}
    with getattr(emad.torch, kind)(model, 0.9, client=client, **options) as ema:
        module = ema.ema if kind == "ModelEMA" else ema.module
        module.load_state_dict(average.state_dict())
        code = f"{assignment}; ema.update(model)" if kind == "ModelEMA" else f"ema.{update}"
        exec(code, {"ema": ema, "model": model, "n": 100_000})  # noqa: S102
        torch.testing.assert_close(module.weight, average.weight.lerp(model.weight, 0.1))


def test_an_overridden_decay_becomes_a_schedule(client):
    class Constant(emad.torch.ModelEmaV3):
        def get_decay(self, step=None):
            return 0.5

    (schedule,) = {*upgrade_step("An overridden decay that differs"), *upgrade_step("An overridden decay method")}
    model = torch.nn.Linear(2, 1)
    with pytest.raises(TypeError), Constant(model, client=client) as ema:
        ema.update(model)
    with Constant(model, client=client, **given(schedule + "'constant:decay=0.5'")) as ema:
        before = model.weight.detach().clone()
        torch.nn.init.zeros_(model.weight)
        ema.update(model)
        assert ema.module.weight.equal(before / 2)


def test_a_cast_model_continues_its_ema(client, name):
    same_name, resume = upgrade_step("to a wider dtype raises at any update")
    model = torch.nn.Linear(2, 1).bfloat16()
    with emad.torch.ModelEMA(model, schedule="constant:decay=0.5", name=name, client=client) as ema:
        before = model.weight.detach().float()
        ema.update(model)
        with pytest.raises(emad.ManifestError):
            ema.update(model.float())
    options = given(f"{same_name}name, {resume}", name=name)
    with emad.torch.ModelEMA(model, schedule="constant:decay=0.5", client=client, **options) as ema:
        torch.nn.init.zeros_(model.weight)
        ema.update(model)
        assert ema.ema.weight.equal(before / 2)


def test_a_model_is_cast_before_its_ema_is_created(job):
    assert not upgrade_step("to float32 after the EMA was created")
    training = job(layers=lambda: torch.nn.Linear(3, 3).half().float()).train(3)
    assert training.ema.ema.weight.dtype == torch.float32 and training.ema.updates == 3


def test_the_third_argument_has_a_name(client):
    tau, updates = upgrade_step("A third positional argument")
    model = torch.nn.Linear(2, 1)
    with pytest.raises(TypeError):
        emad.torch.ModelEMA(model, 0.9, 7, client=client)
    with emad.torch.ModelEMA(model, 0.9, client=client, **given(f"{tau}1, {updates}7")) as ema:
        assert ema.updates == 7 and ema.decay(1) == pytest.approx(0.9 * (1 - np.exp(-1)))


def test_arguments_and_imports_that_are_gone(job):
    (client_class, package), () = upgrade_step("exports only its own classes"), upgrade_step("`in_place=` is gone")
    names = {}
    exec(f"from {package} import {client_class}, Error", names)  # noqa: S102
    assert names[client_class] is emad.Client and client_class not in emad.torch.__all__
    with pytest.raises(TypeError):
        job(in_place=True)
    assert job().train(1).ema.updates == 1


@pytest.mark.parametrize("kind", ["EMA", "ExponentialMovingAverage", "EMAModel"])
def test_a_copy_of_the_state_stays_as_it_is(job, kind):
    (code,) = upgrade_step("follows the EMA, as the original's does")
    training = job(kind).train(3)
    state = eval(code, {"copy": copy, "ema": training.ema})
    before = plain(state)
    assert plain(training.train(3).saved()) != before == plain(state)


def test_a_clone_or_a_copy_is_apart_from_the_ema(job, client):
    assert not upgrade_step("that you keep of the averaged module follow") + upgrade_step("Writes through `.data` to")
    training = job().train(3)
    kept = training.ema.ema[0].weight
    clone, before = kept.clone(), kept.tolist()
    copy.deepcopy(training.ema.ema)[0].weight.data.zero_()
    assert training.train(2).shown() == twin(client, 5)
    assert clone.tolist() == before != kept.tolist()


def test_a_copy_of_the_module_is_changed(job, client):
    (deep_copy,) = {*upgrade_step("Fusing the averaged module"), *upgrade_step("deleted or replaced by `Identity`")}
    training = job().train(3)
    module = eval(deep_copy.replace("()", "(module)"), {"copy": copy, "module": training.ema.ema})
    module[0], module[1] = torch.nn.utils.fuse_linear_bn_eval(*module), torch.nn.Identity()
    torch.testing.assert_close(module(torch.ones(2, 3)), training.ema.ema(torch.ones(2, 3)))
    assert training.train(2).shown() == twin(client, 5)


def test_a_non_persistent_buffer_is_set_on_the_model(job):
    def layers():
        (model := torch.nn.Linear(3, 3)).register_buffer("scale", torch.ones(1), persistent=False)
        return model

    assert not upgrade_step("the model's non-persistent buffers")
    training = job("EMA", layers=layers).train(2)
    training.model.scale.fill_(5)
    assert training.train(1).ema.ema_model.scale == 5


def test_nan_in_a_buffer_refuses_the_update(job):
    (guards,) = upgrade_step("NaN or infinity in a buffer")
    for options, is_refused in ({}, False), (given(guards), True):
        training = job(**options).train(2)
        before = training.shown()
        training.model[1].running_mean.fill_(torch.nan)
        assert (training.train(1).shown() == before) == is_refused


@pytest.mark.parametrize("is_mapped", [False, True])
def test_a_write_to_frozen_weights_follows_a_fence(client, tmp_path, is_mapped):
    fence = (upgrade_step("frozen and mapped from a file") if is_mapped else upgrade_step("frozen weights on a CPU"))[0]
    model = torch.nn.ModuleDict({"base": torch.nn.Embedding(50_000, 64), "head": torch.nn.Linear(2, 1)})
    frozen = model.base.weight.requires_grad_(False)
    if is_mapped:
        frozen.data = torch.from_numpy(np.memmap(tmp_path / "base", "f4", "w+", shape=frozen.shape))
    opt = torch.optim.SGD(model.head.parameters())
    with emad.torch.ModelEMA(model, 0, optimizer=opt, non_blocking=True, client=client) as ema:
        for step in range(10):
            opt.step()
            if step == 9:
                call(ema, fence)
                frozen.data[4321, 0] = 7
            ema.update(model)
        assert ema.ema.base.weight[4321, 0] == 7


@pytest.mark.parametrize("kind", ["AveragedModel", "ModelEmaV3", "EMA"])
def test_a_distributed_checkpoint_is_loaded_into_the_ema(job, tmp_path, kind):
    load_state_dict, load = upgrade_step("replaces the smallest tensor")
    options = {"profiles": {"slow": "constant:decay=0.99"}}
    first = job(kind, **options).train(4)
    expected = first.shown()
    dcp.save({"ema": first.ema.state_dict()}, checkpoint_id=tmp_path)
    second = job(kind, **options)
    state = {"ema": second.ema.state_dict()}
    call(dcp, load.replace("()", "(state, checkpoint_id=path)"), state=state, path=tmp_path)
    call(second.ema, load_state_dict.replace("()", "(state['ema'])"), state=state)
    assert second.shown() == expected


def test_without_a_daemon_a_kept_module_stays_and_flush_raises(job, own_daemon):
    (flush,), () = upgrade_step("`state_dict()` warns instead"), upgrade_step("is freed during training unless")
    with emad.Client(own_daemon.url) as client, (training := job(client=client).train(2)).ema:
        module = training.ema.ema
        expected = training.train(2).shown()
        own_daemon.kill()
        assert plain(list(module.parameters())) == training.shown() == expected
        with warnings.catch_warnings(action="ignore"), pytest.raises(emad.Error):
            call(training.train(1).ema, flush)


@pytest.mark.parametrize("index", [0, 1])
def test_training_goes_on_while_the_daemon_stands_still(own_daemon, index):
    option = upgrade_step("updates, reads and loads [wait for the daemon]")[index]
    training = Training("ModelEMA", url=own_daemon.url, **given(option + "2" * option.endswith("="))).train(1)
    own_daemon.signal(signal.SIGSTOP)
    signal.setitimer(signal.ITIMER_REAL, WAIT_SECONDS)  # Fails the test before the default wait of five minutes ends.
    assert training.train(4).ema.updates == 5
    own_daemon.signal(signal.SIGCONT)
    training.ema.close()


@pytest.mark.parametrize("has_signal", [False, True])
def test_the_per_user_daemon_stops_after_the_job(shell, has_signal):  # noqa: F811
    (stop,), () = upgrade_step("has a parent process"), upgrade_step("starts its per-user daemon again")
    script = "import emad, numpy; emad.Client().trainer('net', {'w': numpy.ones(2)}).close()"
    shell.check(f'python3 -c "{script}"')
    with emad.Client(shell.url) as client:
        pid = client.ping().pid
    keeper = int(shell.check(f"grep ^PPid /proc/{pid}/status | cut -f2").stdout)
    shell.check(f"kill -TERM {pid}" if has_signal else stop)
    wait_gone(pid)
    wait_gone(keeper)


def test_snapshots_are_rarer_or_skipped(job, client, name):
    posthoc, policy = upgrade_step("cannot keep up with snapshots")
    job(**given(f"{posthoc}10, {policy}")).train(10).ema.flush()
    client.checkpoint(name)
    assert {row["step"] for row in client.history(name)["snapshots"]} == {10}

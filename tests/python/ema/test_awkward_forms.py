"""All classes with each awkward model and optimizer, whole and sharded, against the uninterrupted job."""

import contextlib
import copy
import itertools
from types import SimpleNamespace

import emad
import emad.torch
import pytest
import torch
import torch.distributed as dist
from awkward import CONVERTING, MODELS, OPTIMIZERS, Plain, Stage
from conftest import FOLDERS, TESTS, WAIT_SECONDS
from ema_classes import KINDS, own_function, plain
from ranks import run_ranks

pytestmark = pytest.mark.filterwarnings("error::emad.EmadWarning")
OF_MODULES = ["ModelEMA", "AveragedModel", "ModelEmaV3", "EMA"]
SLOW = {"slow": "constant:decay=0.95"}


def marked(kinds):
    return [pytest.param(kind, marks=[pytest.mark.long] * (kind != "ModelEMA")) for kind in kinds]


class Job:
    def __init__(self, kind, model="Plain", optimizer="Adam", seed=0, wrap=lambda model: model, **options):
        torch.manual_seed(seed)
        made = MODELS[model]()
        self.stages = [wrap(stage) for stage in (made if isinstance(made, list) else [made])]
        self.model = self.stages if isinstance(made, list) else self.stages[0]
        self.parameters = [one for stage in self.stages for one in stage.parameters()]
        self.optimizer, self.kind = OPTIMIZERS[optimizer](self.parameters), kind
        options["optimizer"] = self.optimizer
        if kind in OF_MODULES:
            extra = {"include_online_model": False} if kind == "EMA" else {}
            self.ema = KINDS[kind].make(self.model, **extra, **options)
        else:
            self.ema = getattr(emad.torch, kind)(self.parameters, 0.8, module=self.model, **options)

    def train(self, first, last):
        for step in range(first, last + 1):
            inputs = outputs = torch.randn(4, 8, generator=torch.Generator().manual_seed(step))
            for stage in self.stages:
                stage.zero_grad()
                outputs = stage(outputs)
            (outputs - inputs.flip(1)).square().mean().backward()
            self.optimizer.step()
            if self.kind == "EMAModel":
                self.ema.step(self.parameters)
            else:
                KINDS[self.kind].update(self.ema, self.model)
        return self

    def saved(self):
        models = [copy.deepcopy(stage.state_dict()) for stage in self.stages]
        return models, copy.deepcopy(self.optimizer.state_dict()), copy.deepcopy(self.ema.state_dict())

    def load(self, models, optimizer, ema=None):
        for stage, state in zip(self.stages, models):
            stage.load_state_dict(state)
        self.optimizer.load_state_dict(optimizer)
        raw = [local(one).clone() for one in self.parameters]
        if ema is not None:
            self.ema.load_state_dict(ema)
        assert all(map(torch.equal, raw, map(local, self.parameters))), "loading the EMA leaves the model alone"
        return self

    def result(self, client):
        """Closes the EMA. Returns the step and the values of each profile."""
        self.ema.flush()
        barrier()
        found = {}
        for row in client.show(self.ema.name)["profiles"]:
            with client.view(self.ema.name, row["name"]) as view:
                found[row["name"]] = view.step, plain(view.state_dict())
        barrier()
        self.ema.close()
        barrier()
        return found


def local(tensor):
    return (tensor.to_local() if hasattr(tensor, "to_local") else tensor).detach()


def barrier():
    if dist.is_initialized():
        dist.barrier()


def check_resume(client, name, *form, **options):
    """The resumed job has another name, so the state is all that it has."""
    options.update(client=client, profiles=SLOW)
    first = Job(*form, name=f"{name}/whole", **options).train(1, 4)
    saved = first.saved()
    expected = first.train(5, 6).result(client)
    second = Job(*form, seed=1, name=f"{name}/resumed", **options).load(*saved)
    assert second.train(5, 6).result(client) == expected, form


@pytest.mark.quick(*(f"{kind}-{model}" for kind in KINDS for model in ("Tiny", "stages")))
@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("kind", marked(KINDS))
def test_a_state_resumes_every_profile(kind, model, client, name):
    check_resume(client, name, kind, model)


@pytest.mark.parametrize(
    ("kind", "model"), [("ModelEMA", "Split"), ("EMA", "Renamed"), ("ExponentialMovingAverage", "stages")]
)
def test_it_keeps_the_bits_that_the_model_lacks(kind, model, client, name):
    check_resume(client, name, kind, model, precision="f64", weights={})


def test_a_function_of_the_script_averages_tiny_tensors(client, name):
    job = Job("AveragedModel", "Tiny", name=name, client=client, avg_fn=own_function)
    theirs = torch.optim.swa_utils.AveragedModel(job.model, avg_fn=own_function)
    with job.ema:
        for step in (1, 2):
            theirs.update_parameters(job.train(step, step).model)
        assert plain(list(job.ema.parameters())) == plain(list(theirs.parameters()))


@pytest.mark.parametrize(
    ("instances", "is_dispatched", "handle", "is_pending"),
    [(2, False, None, True), (2, True, "running", True), (2, True, None, False), (1, False, None, False)],
)
def test_megatron_must_have_gathered_its_parameters(client, instances, is_dispatched, handle, is_pending):
    """`make check-stacks` has the real wrapper."""
    model = MODELS["DistributedDataParallel"]()
    group = SimpleNamespace(intra_distributed_optimizer_instance_size=instances, param_gather_handle=handle)
    model.ddp_config, group.param_gather_dispatched = SimpleNamespace(overlap_param_gather=True), is_dispatched
    model.bucket_groups, model.expert_parallel_bucket_groups, model.module.both.main_grad = [], [group], None
    with emad.torch.ModelEMA(model, client=client) as ema:
        with pytest.warns(emad.ModelWarning) if is_pending else contextlib.nullcontext():
            ema.update(model)
        refusal = pytest.raises(emad.ArgumentError) if is_pending else contextlib.nullcontext()
        with refusal, ema.average_parameters(model):
            assert ema.updates == 1


@pytest.mark.parametrize("model", MODELS)
@pytest.mark.parametrize("kind", marked(OF_MODULES))
def test_the_ema_is_swapped_in_and_can_be_had_as_a_module(kind, model, client, name):
    job = Job(kind, model, name=name, client=client).train(1, 3)
    with job.ema, client.view(name, min_step=3) as view:
        raw, averages = plain(job.parameters), [one for key, one in view.state_dict().items() if "scale" not in key]
        with job.ema.average_parameters(*[job.model] * (kind != "EMA")):
            assert sorted(map(str, plain(job.parameters))) == sorted(map(str, plain(averages)))
            swapped = plain(job.parameters)
        assert plain(job.parameters) == raw != swapped
        assert plain(KINDS[kind].shown(job.ema)) == swapped


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize("kind", marked(KINDS))
def test_an_optimizer_that_has_stepped_is_not_taken_for_a_fresh_one(kind, optimizer, client, name):
    expected = Job(kind, "Plain", optimizer, name=f"{name}/whole", client=client).train(1, 6).result(client)
    first = Job(kind, "Plain", optimizer, name=name, client=client).train(1, 4)
    saved = first.saved()[:2]
    first.ema.score(loss=1.0)  # keeps this version
    first.train(5, 7).result(client)
    second = Job(kind, "Plain", optimizer, seed=1, name=name, client=client).load(*saved)
    assert second.train(5, 6).result(client) == expected


def without(state, word):
    """The state without the tensors that have the word in their names."""
    made = copy.deepcopy(state)
    values = made.get("ema", made)
    for key in [key for key in values if word in key]:
        del values[key]
    return made


LOST = {"Plain": "both", "Split": "left", "Fused": "all", "Renamed": "gamma", "LoadingItself": "gamma"}
LOST.update(ReturningNothing="both", stages="layers.2.both")


@pytest.mark.parametrize("model", LOST)
def test_a_tensor_that_the_state_lacks_is_named(model, client, name):
    job = Job("ModelEMA", model, name=name, client=client).train(1, 3)
    state = job.saved()[2]
    with job.ema:
        with pytest.raises(emad.ManifestError, match="both|left"):
            job.ema.load_state_dict(without(state, LOST[model]))
        assert plain(job.ema.state_dict()) == plain(state)


@pytest.mark.parametrize("why", ["frozen", "dropped", "adapt"])
def test_a_state_may_lack_what_is_not_averaged_or_is_adapted(why, client, name):
    options = {"dropped": {"schedule": "constant:decay=0.5;drop=both"}, "adapt": {"resume": "adapt"}}.get(why, {})
    model = Plain()
    model.both.requires_grad_(why != "frozen")
    state = {key: value + 1 for key, value in model.state_dict().items() if key != "both"}
    with emad.torch.ModelEMA(model, name=name, client=client, **options) as ema:
        ema.load_state_dict({"ema": state, "updates": 3})
        assert torch.equal(ema.state_dict()["ema"]["out.weight"], state["out.weight"])


@pytest.mark.quick("AveragedModel")
@pytest.mark.parametrize("kind", marked(OF_MODULES))
def test_a_state_with_no_name_in_common_is_refused_however_lenient_the_load(kind, client, name):
    job = Job(kind, name=name, client=client, resume="adapt").train(1, 2)
    state = job.saved()[2]
    values = state.get("ema", state)
    for key in [key for key in values if key not in ("n_averaged", "step", "initted")]:
        values[f"{key}.other"] = values.pop(key)
    with job.ema, pytest.raises(emad.ManifestError, match="other"):
        job.ema.load_state_dict(state, **({} if kind == "ModelEMA" else {"strict": False}))


def test_a_model_that_loads_a_part_of_a_tensor_keeps_the_rest_and_says_so(client, name):
    def grow(layer, state, prefix, *_):
        state[prefix + "weight"] = torch.cat([state[prefix + "weight"], layer.weight[2:]])

    model = torch.nn.Embedding(3, 2)
    model._register_load_state_dict_pre_hook(grow, with_module=True)
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        with pytest.warns(emad.ResumeWarning, match="only a part of 'weight'"):
            ema.load_state_dict({"ema": {"weight": torch.ones(2, 2)}, "updates": 3})
        assert ema.state_dict()["ema"]["weight"].tolist() == [[1, 1], [1, 1], model.weight[2].tolist()]


def test_a_model_that_cannot_load_the_names_that_it_saves_resumes_all_the_same(client, name, monkeypatch):
    monkeypatch.setattr(CONVERTING["Renamed"], "load", lambda *_: None)
    first = Job("ModelEMA", "Renamed", name=name, client=client).train(1, 3)
    second = Job("ModelEMA", "Renamed", seed=1, name=f"{name}/resumed", client=client)
    second.ema.load_state_dict(first.saved()[2])
    assert second.result(client) == first.result(client)


def test_stages_have_the_names_of_the_whole_model(client, name):
    job = Job("ModelEMA", "stages", name=name, client=client).train(1, 1)
    assert list(job.saved()[2]["ema"]) == [key for stage in job.stages for key in stage.state_dict()]
    names = {key for stage in job.stages for key in (*dict(stage.named_parameters()), *dict(stage.named_buffers()))}
    assert job.result(client)["ema"][1].keys() == names - {"table"}
    other = MODELS["stages"]()
    with client.view(name) as view:
        view.load_into(other)
        assert torch.equal(other[1].layers["2"].both, view.tensor("layers.2.both"))


def test_stages_whose_names_collide_are_refused_by_the_constructor(client, name):
    with pytest.raises(emad.ManifestError, match="two stages.*'layers.1.both'"):
        emad.torch.ModelEMA([Stage(1, Plain()), Stage(1, Plain())], name=name, client=client)


@pytest.mark.long
@pytest.mark.skipif(torch.__version__ < (2, 8), reason="this PyTorch has no FSDP2 on a CPU")
@pytest.mark.parametrize("check", ["sharded_states_resume", "all_ranks_raise", "a_pipeline_is_one_model"])
def test_on_two_ranks(daemon, check):
    program = f"import sys; sys.path += {[str(TESTS), *FOLDERS]}; import test_awkward_forms as t; t.as_rank(t.{check})"
    run_ranks(daemon, ["-c", program])


def as_rank(check):
    from torch.distributed.fsdp import fully_shard

    dist.init_process_group("gloo")
    with emad.Client(timeout=WAIT_SECONDS) as client:
        check(client, fully_shard)
    dist.destroy_process_group()


def sharded_states_resume(client, fully_shard):
    models = [*CONVERTING, "ReturningNothing", "AlwaysStrict", "stages"]
    for number, form in enumerate(itertools.product(["ModelEMA", "AveragedModel", "EMA"], models)):
        check_resume(client, f"sharded/{number}", *form, wrap=fully_shard)
    for model in CONVERTING:  # the state of a job with one process
        whole = Job("ModelEMA", model, name=f"alone/{model}-{dist.get_rank()}", client=client).train(1, 3)
        sharded = Job("ModelEMA", model, seed=1, name=f"resharded/{model}", client=client, wrap=fully_shard)
        sharded.ema.load_state_dict(whole.saved()[2])
        assert sharded.result(client) == whole.result(client), model


def all_ranks_raise(client, fully_shard):
    for kind, model in itertools.product(["ModelEMA", "AveragedModel", "EMA"], ["Plain", "Renamed", "LoadingItself"]):
        job = Job(kind, model, name=f"lacking/{kind}-{model}", client=client, wrap=fully_shard).train(1, 2)
        state = job.saved()[2]
        lacking = without(without(state, "both"), "gamma") if dist.get_rank() == 1 else state
        with pytest.raises((emad.Error, RuntimeError), match="both|gamma"):
            job.ema.load_state_dict(lacking)
        if kind == "AveragedModel":
            job.ema.load_state_dict(lacking, strict=False)
        job.train(3, 3).result(client)


def a_pipeline_is_one_model(client, _):
    rank = dist.get_rank()
    for kind, count in itertools.product(OF_MODULES, (1, 2)):
        MODELS["here"] = lambda count=count: [Stage(rank + 2 * number, Plain()) for number in range(count)]
        with Job(kind, "here", name=f"pipeline/{kind}-{count}", client=client).train(1, 2).ema as ema:
            ema.flush()
            barrier()
            with client.view(ema.name) as view:
                assert {f"layers.{number}.both" for number in range(2 * count)} <= set(view)
            barrier()
        check_resume(client, f"pipeline/resumed-{kind}-{count}", kind, "here")

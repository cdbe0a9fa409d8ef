"""Each class, each kind of tensor that is not averaged, and each way out, against a deep copy in the process."""

import copy
import functools
import gc
import io
import itertools
import math
import warnings
import weakref

import emad
import emad.migrate
import emad.torch
import pytest
import torch
from conftest import FOLDERS, TESTS, WAIT_SECONDS
from ema_classes import KINDS
from emad._files.torch_files import map_safetensors
from emad._lacks import drops_buffers
from emad._models.modes import writing_layers
from ranks import run_ranks
from torch import nn
from whole_models import MODULES, Job, check_every_way, keys_of

HALF = "constant:decay=0.5"
pytestmark = [
    pytest.mark.filterwarnings("ignore:emad. ignoring", "ignore:torch.distributed is disa"),
    pytest.mark.filterwarnings("ignore:.*teacher_model:emad.ResumeWarning"),
]


class Net(nn.Module):
    def __init__(self, first=None, **buffers):
        super().__init__()
        self.first, self.norm, self.head = first or nn.Linear(8, 8), nn.BatchNorm1d(8), nn.Linear(8, 8)
        for name, value in buffers.items():
            self.register_buffer(name, value)

    def forward(self, x):
        return self.head(self.norm(self.first(x)))


class Masked(Net):
    def __init__(self):
        super().__init__(mask=torch.full((8, 8), -math.inf).triu(1), lowest=torch.tensor(math.inf))

    def forward(self, x):
        if self.training:
            self.lowest.copy_(torch.minimum(self.lowest, x.min()))
        return super().forward(x) @ self.mask.softmax(1) + self.lowest.clamp(max=0)


class Taught(Net):
    def __init__(self, last=nn.LayerNorm):
        super().__init__()
        self.teacher_model = nn.Sequential(nn.Linear(8, 8), last(8)).requires_grad_(False)

    def forward(self, x):
        return super().forward(x) - self.teacher_model(x)


def tied():
    model = Net()
    model.head.weight = model.first.weight
    return model


# The model, the schedule, the tensors that follow the model, and those that readers do not get.
CASES = {
    "schedule": (Net, "tf:decay=0.5", ("norm.running", "norm.num"), ("norm.running", "norm.num")),
    "dropped-statistics": (tied, f"{HALF};drop=*.running_*", ("norm.running",), ("norm.running",)),
    "dropped-parameters": (Net, f"{HALF};drop=first.*", ("first.",), ("first.",)),
    "infinite": (Masked, HALF, ("mask", "lowest"), ()),
    "teacher": (Taught, HALF, (), ()),
}


def all_cases():
    for row, case in enumerate(CASES):
        for column, kind in enumerate(KINDS):
            yield pytest.param(kind, case, marks=[pytest.mark.long] * (row != column), id=f"{kind}-{case}")


@pytest.mark.parametrize(("kind", "case"), list(all_cases()))
def test_every_way_out_gives_a_whole_model(client, run, name, tmp_path, kind, case):
    check_every_way(kind, *CASES[case], client=client, run=run, name=name, folder=tmp_path)


@pytest.mark.long
@pytest.mark.skipif(torch.__version__ < (2, 8), reason="this PyTorch has no FSDP2 on a CPU")
def test_a_sharded_model_is_whole_and_resumes(daemon, tmp_path):
    program = f"import sys; sys.path += {[str(TESTS), *FOLDERS]}; import test_whole_models as t; t.as_rank(sys.argv[1])"
    run_ranks(daemon, ["-c", program, tmp_path])


def as_rank(folder):
    import torch.distributed.checkpoint as checkpoints
    from torch.distributed.fsdp import fully_shard

    client, jobs = emad.Client(timeout=WAIT_SECONDS), {}
    for kind, case in itertools.product(["ModelEMA", "ModelEmaV3"], CASES):
        jobs[kind, case] = Job(kind, *CASES[case][:3], client=client)
    torch.distributed.init_process_group("gloo")
    for (kind, case), alone in jobs.items():
        make, schedule, follows, _ = CASES[case]
        name = f"{kind}-{case}"
        job, resumed = (
            Job(kind, lambda make=make: fully_shard(make()), schedule, follows, client=client, name=f"{name}/{one}")
            for one in ("first", "resumed")
        )
        state = {"model": resumed.model.state_dict(), "ema": resumed.ema.state_dict()}
        kept = job.module()
        for step in range(1, 4):
            alone.train(step, step), job.train(step, step)
            with torch.no_grad():
                alone.check(kept)
                with job.swapped():
                    alone.check(job.model)
        assert keys_of(job.ema.state_dict()) == keys_of(state["ema"]), name
        saved = {"model": job.model.state_dict(), "ema": job.ema.state_dict()}
        checkpoints.save(saved, checkpoint_id=f"{folder}/{name}")
        checkpoints.load(state, checkpoint_id=f"{folder}/{name}")
        resumed.model.load_state_dict(state["model"])
        resumed.ema.load_state_dict(state["ema"])
        alone.train(4, 5).check(resumed.train(4, 5).module())
        del resumed.model, resumed.optimizer
        gc.collect()
        alone.check(resumed.module())  # it computes with the model's layers, which PyTorch cannot copy
        for one in (alone, job, resumed):
            one.ema.close()
    torch.distributed.destroy_process_group()


@pytest.mark.parametrize("kind", ["ModelEMA", "ModelEmaV3"])  # the others' originals update their buffers themselves
def test_a_kept_module_follows_the_model_between_updates(client, name, kind):
    job = Job(kind, Net, "tf:decay=0.5", ("norm.running", "norm.num"), client=client, name=name)
    with job.ema:
        kept = job.train(1, 2).module()
        job.model(job.batch(9))
        job.check(kept)


def test_schedules_without_buffers_are_those_of_the_daemon(client, run, name):
    schedules = [line[4:].strip() for line in run("explain", "--reference").stdout.splitlines() if line[:4] == "### "]
    assert len(schedules) > 20
    for schedule in schedules:
        tensors = {"w": torch.ones(1), "b": torch.ones(1)}
        with client.trainer(f"{name}/{schedule}", tensors, profiles={"ema": schedule}, buffers=["b"]) as trainer:
            rows = {row["name"]: row for row in client.show(trainer.model)["tensors"]}
        assert drops_buffers(schedule) == (rows["b"]["entries"]["ema"] == "drop"), schedule
        client.remove(f"{name}/{schedule}")


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_only_buffers_that_began_infinite_pass_the_guard(client, name, dtype):
    mask = torch.zeros(3_000_000, dtype=dtype)  # several blocks, of which the last one is infinite
    mask[-1] = -math.inf
    tensors = {"w": torch.ones(2), "mean": torch.ones(2), "mask": mask}
    profiles = {"ema": HALF, "zero": "optax", "narrow": "swa:precision=f32"}
    with client.trainer(name, tensors, profiles=profiles, buffers=["mean", "mask"]) as trainer:
        for step, value in enumerate((mask, mask.flip(0), torch.ones_like(mask), mask), 1):
            trainer.push(step, {**tensors, "mask": value}, wait=True)
            for profile in profiles:
                with client.view(name, profile) as view:
                    assert view.step == step and torch.equal(view.tensor("mask").to(dtype), value)
        for key in ("w", "mean"):
            spoiled = {**tensors, key: torch.tensor([1, math.inf])}
            assert trainer.push(9 + len(key), spoiled, wait=True).outcome == ("nonfinite" if key == "w" else "applied")
            with client.view(name, "ema") as view:
                assert view.tensor(key).isfinite().all()
    with client.trainer(name, tensors, profiles=profiles, buffers=["mean", "mask"]) as trainer:
        trainer.push(20, tensors, wait=True)
    for key, value in (("w", math.inf), ("mean", math.nan)):
        with pytest.raises(emad.RefusedError):
            client.trainer(f"{name}/{key}", {**tensors, key: torch.full((2,), value)}, buffers=["mean", "mask"])


@pytest.mark.long
def test_a_mask_is_in_the_files_of_the_commands(client, run, name, tmp_path):
    job = Job("ModelEMA", Masked, HALF, (), client=client, name=name, posthoc=2)
    job.train(1, 2).ema.save(tmp_path / "early.safetensors")
    job.train(3, 6).ema.close()
    assert run("export", name, "-o", tmp_path / "ema.safetensors").returncode == 0
    for command in (
        ("import", f"{name}/imported", tmp_path / "ema.safetensors"),
        ("merge", tmp_path / "ema.safetensors", tmp_path / "early.safetensors", "-o", tmp_path / "merged.safetensors"),
        ("posthoc", name, "--std", "0.1", "-o", tmp_path / "posthoc.safetensors"),
    ):
        done = run(*command)
        assert done.returncode == 0, done.stderr
    with client.view(f"{name}/imported") as view:
        assert torch.equal(view.tensor("mask"), job.model.mask)
    for made in ("merged", "posthoc"):
        assert torch.equal(map_safetensors(tmp_path / f"{made}.safetensors")[0]["mask"], job.model.mask)


def test_a_mask_survives_an_averaging_function_of_the_script(client, name):
    model = Masked()
    options = {"avg_fn": lambda old, new, _: old + (new - old) / 2, "use_buffers": True}
    with emad.torch.AveragedModel(model, name=name, client=client, **options) as ema:
        for _ in range(3):
            ema.update_parameters(model)
        ema.load_state_dict(ema.state_dict())
        ema.update_parameters(model)
        ema.flush()
        with client.view(name) as view:
            assert view.step == 4 and torch.equal(view.tensor("mask"), model.mask)
        assert torch.equal(ema.module.mask, model.mask)


@pytest.mark.parametrize("file", ["ema.pt", "ema.safetensors"])
def test_a_completed_file_has_complex_and_empty_tensors(client, name, tmp_path, file):
    model = Net(phase=torch.tensor([1j, 2]), none=torch.ones(0), neither=torch.ones(0), one=torch.ones(1))
    model.register_buffer("same", model.one)
    model._register_state_dict_hook(lambda _, state, *__: state.update(renamed=state.pop("head.bias")))
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        ema.update(model)
        ema.save(tmp_path / file, tied_once=True)
    load = torch.load if file == "ema.pt" else pytest.importorskip("safetensors.torch").load_file
    found, expected = load(tmp_path / file), model.state_dict()
    if file != "ema.pt":
        expected["phase"] = torch.view_as_real(expected["phase"])
        del expected["same"]
    torch.testing.assert_close(found, expected)


def test_the_average_of_a_teacher_is_saved_without_keys(client, name, tmp_path):
    """Distributed checkpoints of earlier releases have none for it."""
    make, options = functools.partial(Taught, nn.BatchNorm1d), {"client": client, "profiles": {"mean": "swa"}}
    job, resumed = (Job("ModelEMA", make, HALF, (), name=f"{name}/{one}", **options) for one in "ab")
    with job.ema, resumed.ema:
        torch.save(job.train(1, 3).ema.state_dict(), tmp_path / "state.pt")
        state = torch.load(tmp_path / "state.pt")
        assert "teacher" not in str(keys_of(state))
        torch.testing.assert_close(emad.migrate.load(tmp_path / "state.pt").tensors, job.module().state_dict())
        resumed.model.load_state_dict(job.model.state_dict())
        with pytest.warns(emad.ResumeWarning, match="teacher_model"):  # as from a distributed checkpoint
            resumed.ema.load_state_dict({**state, "ema": dict(state["ema"])})
        with warnings.catch_warnings():
            warnings.simplefilter("error", emad.ResumeWarning)
            resumed.ema.load_state_dict(state)
        for one in (job, resumed):
            one.train(4, 4).ema.flush()
        job.check(resumed.module())
        for profile in ("ema", "mean"):
            with client.view(job.ema.name, profile) as expected, client.view(resumed.ema.name, profile) as found:
                torch.testing.assert_close(found.state_dict(), expected.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("case", ["infinite", "teacher"])
def test_a_run_that_an_earlier_release_began_without_them_resumes(client, name, case):
    model = CASES[case][0]()
    absent = ("mask", "lowest", "teacher_model.")
    state = {key: value for key, value in model.state_dict().items() if not key.startswith(absent)}
    buffers = [key for key, _ in model.named_buffers() if key in state]
    with client.trainer(name, state, profiles={"ema": HALF}, buffers=buffers) as trainer:
        trainer.push(1, state, wait=True)
    saved = {**state, **{key: getattr(model, key) for key in absent if hasattr(model, key)}}
    with emad.torch.ModelEMA(model, schedule=HALF, name=name, client=client, resume="must") as ema:
        assert ema.state_dict()["ema"].keys() == saved.keys()
        ema.update(model)
        assert ema.updates == 2
        torch.testing.assert_close(ema.ema.state_dict(), model.state_dict())
    with emad.torch.ModelEMA(model, schedule=HALF, name=f"{name}/elsewhere", client=client) as ema:
        ema.load_state_dict({"ema": saved, "updates": 1})
        torch.testing.assert_close(ema.ema.state_dict(), model.state_dict())


def test_the_ema_of_a_list_says_what_it_lacks(client, run, name, tmp_path):
    model = Net()
    with emad.torch.ExponentialMovingAverage(model.parameters(), 0.5, module=model, name=name, client=client):
        done = run("export", name, "-o", tmp_path / "ema.safetensors")
        assert "norm.running_mean" in done.stderr and "parameters" in done.stderr
        with client.view(name) as view, pytest.raises(emad.ManifestError, match=r"norm\.num_batches.*no buffers"):
            view.load_into(Net())


class Backbone(nn.Sequential):
    """As those of detection."""

    calls = []  # noqa: RUF012  # a counter would look like a cache

    def train(self, mode=True):
        Backbone.calls.append(mode)
        super().train(mode)
        self._freeze_stages()
        return self

    def _freeze_stages(self):
        for layer in self.modules():
            if isinstance(layer, nn.BatchNorm1d):
                layer.eval()
                layer.weight.requires_grad = False
                if layer.bias is not None:
                    layer.bias.requires_grad_(False)


def double(layer, factor):
    with torch.no_grad():
        for parameter in layer.parameters():
            parameter *= factor


class Merging(nn.Linear):
    def train(self, mode=True):
        self._merge(mode)
        return super().train(mode)

    def _merge(self, mode):
        if mode != self.training:
            double(self, 0.5 if mode else 2)


@pytest.mark.parametrize("kind", MODULES)
@pytest.mark.parametrize("first", [lambda: Backbone(nn.Linear(8, 8), nn.BatchNorm1d(8)), lambda: Merging(8, 8)])
def test_modules_copy_pickle_and_are_freed_as_without_emad(client, name, kind, first):
    job = Job(kind, lambda: Net(first()), HALF, (), client=client, name=name)
    with job.ema:
        for module in (job.train(1, 2).model, job.module()):
            file = io.BytesIO()
            torch.save(module, file)
            assert b"emad" not in file.getvalue() and b"getattr" not in file.getvalue()
            assert vars(module.first).keys() == vars(first()).keys()
            gc.disable()
            try:
                dropped = weakref.ref(copy.deepcopy(module).first)
                assert dropped() is None
            finally:
                gc.enable()


@pytest.mark.parametrize("kind", KINDS)
def test_the_weights_are_freed_without_the_garbage_collector(client, name, kind):
    torch.optim.SGD(Net().parameters(), 0.1)  # the imports of the first optimizer leave its caller's frame in a cycle
    gc.disable()
    try:
        job = Job(kind, Net, HALF, (), client=client, name=name).train(1, 2)
        with job.ema, job.swapped():
            job.ema.state_dict()
        weight = weakref.ref(job.model.head.weight)
        del job
        assert weight() is None
    finally:
        gc.enable()


@pytest.mark.parametrize("kind", KINDS)
def test_only_layers_that_write_in_train_or_eval_are_copied_at_once(client, name, kind):
    for first, is_background in ((Backbone(nn.Linear(8, 8), nn.BatchNorm1d(8)), True), (Merging(8, 8), False)):
        options = {"client": client, "name": f"{name}/{is_background}", "non_blocking": True}
        job = Job(kind, lambda first=first: Net(first), HALF, (), **options)
        with job.ema:
            assert job.train(1, 1).ema._engine.pusher.is_asynchronous == is_background


@pytest.mark.parametrize("kind", MODULES)
def test_the_mode_of_the_averaged_module_does_not_change_the_ema(client, name, kind):
    job = Job(kind, lambda: Net(Merging(8, 8)), HALF, (), client=client, name=name)
    with job.ema:
        kept = job.module()
        for step in (1, 2, 3):
            job.train(step, step)
            kept.first.train(step % 2 == 1)
        job.train(4, 4).check(kept)


class Wrapper(nn.Module):
    """As Ultralytics' YOLO."""

    def __init__(self, model):
        super().__init__()
        self.model, self.training = model, False

    def train(self, trainer=None, **options):
        self.model.load_state_dict(trainer.best)
        raise AssertionError("a training has started")


def test_no_wrapper_and_no_backbone_is_switched(client, name):
    model = Net(Backbone(nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8)))).eval()
    wrapper, before = Wrapper(model), len(Backbone.calls)
    assert not writing_layers(model)
    with emad.torch.ExponentialMovingAverage(wrapper.parameters(), 0.5, name=name, client=client) as ema:
        ema.update()
        with ema.average_parameters():
            ema.store()
        ema.restore()
        ema.copy_to()
    with emad.torch.ModelEMA(model, name=f"{name}/given", client=client) as ema, ema.average_parameters(model):
        assert len(Backbone.calls) == before


class Caching(nn.Module):
    """As the attention of timm's LeViT: larger than an adapter, with a cache that only train() clears."""

    def __init__(self):
        super().__init__()
        self.inner, self.outer = (nn.Sequential(nn.Linear(8, 8), nn.BatchNorm1d(8)) for _ in range(2))
        self.table, self.cache = nn.Parameter(torch.ones(8)), {"bias": None}

    def train(self, mode=True):
        if mode:
            self.cache["bias"] = None
        return super().train(mode)

    def forward(self, x):
        if not self.training and self.cache["bias"] is None:
            self.cache["bias"] = self.table.detach().flip(0)
        return self.outer(self.inner(x)) * (self.table.flip(0) if self.training else self.cache["bias"])


@pytest.mark.parametrize("build", [Caching, lambda: Net(Caching())], ids=["model", "layer"])
@pytest.mark.parametrize("kind", KINDS)
def test_layers_that_cache_in_eval_mode_see_the_ema(client, name, kind, build):
    job, x = Job(kind, build, HALF, (), client=client, name=name), Job.batch(0)
    with job.ema:
        for step in (1, 3):
            job.model.train()
            wanted = job.train(step, step + 1).expected()(x)
            raw = job.model.eval()(x)
            with job.swapped():
                torch.testing.assert_close(job.model(x), wanted)
            assert torch.equal(job.model(x), raw)
            if kind in MODULES:
                torch.testing.assert_close(job.module().eval()(x), wanted)


WRITES = {
    "counted": lambda layer: layer.weight.detach()[0].div_(2),
    "data": lambda layer: layer.weight.data.div_(2),
    "assigned": lambda layer: setattr(layer.weight, "data", layer.weight.data / 2),
    "converted": lambda layer: layer.half(),
    "converted-back": lambda layer: layer.half().float(),  # as YOLO's validation does
}


@pytest.mark.filterwarnings("error::emad.EmadWarning")
@pytest.mark.parametrize("write", WRITES)
@pytest.mark.parametrize("kind", KINDS)
def test_writes_during_a_swap_are_undone_without_a_warning(client, name, kind, write):
    job = Job(kind, Net, HALF, (), client=client, name=name).train(1, 2)
    raw = copy.deepcopy(list(job.model.parameters()))
    with job.ema, job.swapped():
        WRITES[write](job.model.head)
    if kind != "EMAModel" or write != "converted":  # as with the original, restore() leaves the dtype
        torch.testing.assert_close(list(job.model.parameters()), raw, rtol=0, atol=0)

"""Each class against its original, over ordinary scripts and over what the name held before."""

import copy
import itertools
import warnings

import emad
import emad.torch
import pytest
import torch
from ema_classes import own_function, plain
from emad._models import resemblance
from safetensors.torch import load_file
from test_zoo import CASES, Torch
from torch.optim import swa_utils

CLASSES = {**CASES, "own function": Torch("AveragedModel", lambda: swa_utils.AveragedModel, avg_fn=own_function)}
WAYS_OUT = "resume='must'.*resume='never'"


def network(seed):
    torch.manual_seed(seed)
    return torch.nn.Sequential(
        torch.nn.Linear(12, 12), torch.nn.BatchNorm1d(12), torch.nn.Tanh(), torch.nn.Linear(12, 12)
    )


class Job:
    """Runs a script, which is a list of this class's methods. Without options the EMA is the original class."""

    def __init__(self, kind, seed=0, gives_optimizer=True, **options):
        self.case, self.model, self.step, self.reads = CLASSES[kind], network(seed), 0, []
        self.optimizer = torch.optim.Adam(self.model.parameters(), 0.01)
        self.options = {**options, "optimizer": self.optimizer} if options and gives_optimizer else options

    def run(self, script, saved=None):
        self.saved = copy.deepcopy(saved)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            for word in script.split():
                getattr(self, word)()
            getattr(self.ema, "close", lambda: None)()
        self.warnings = [one.message for one in caught if issubclass(one.category, emad.EmadWarning)]
        return self

    def make(self):
        self.ema = self.case.make(
            getattr(emad.torch, self.case.name) if self.options else self.case.original(), self.model, **self.options
        )

    def steps(self, updates=False):
        for _ in range(5):
            self.step += 1
            inputs = torch.randn(8, 12, generator=torch.Generator().manual_seed(self.step))
            self.optimizer.zero_grad()
            (self.model(inputs) - inputs).square().mean().backward()
            self.optimizer.step()
            if updates:
                self.case.update(self.ema, self.model, self.step)

    def train(self):
        self.steps(updates=True)

    def count(self):
        names = () if self.case.name == "ModelEmaV3" else ("updates", "n_averaged", "num_updates", "optimization_step")
        self.reads.append([int(getattr(self.ema, name)) for name in names if hasattr(self.ema, name)])

    def read(self):
        self.count()
        self.reads.append(plain(self.case.module(self.ema, self.model).state_dict()))

    def pretrained(self):
        self.model.load_state_dict(network(99).state_dict())

    def head(self):
        self.model[3].weight.data.fill_(0.01)

    def save(self):
        self.saved = copy.deepcopy([self.model.state_dict(), self.optimizer.state_dict(), self.step])

    def save_average(self):
        self.saved = [copy.deepcopy(self.case.module(self.ema, self.model).state_dict())]

    def load(self):
        self.load_model()
        self.optimizer.load_state_dict(self.saved[1])
        self.step = self.saved[2]

    def load_model(self):
        self.model.load_state_dict(self.saved[0])

    def load_module(self):
        if hasattr(self.ema, "shadow_params"):
            for shadow, (key, _) in zip(self.ema.shadow_params, self.model.named_parameters()):
                shadow.copy_(self.saved[0][key])
        else:
            self.case.module(self.ema, self.model).load_state_dict(self.saved[0])

    def score(self):
        if self.options:
            self.ema.score(loss=self.step)

    def keep(self):
        self.saved.append(copy.deepcopy(self.case.module(self.ema, self.model).state_dict()))

    def load_average(self):
        self.case.module(self.ema, self.model).load_state_dict(self.saved[3])

    def set_updates(self):
        self.ema.updates = self.step

    def save_ema(self):
        self.saved.append(copy.deepcopy(self.ema.state_dict()))

    def load_ema(self):
        self.ema.load_state_dict(self.saved[3])


class Counted(Job):
    """Scripts that touch the `step` buffer of ema_pytorch's class."""

    def fill_step(self):
        self.ema.step.fill_(0)

    def assign_step(self):
        self.ema.step = torch.tensor(0)

    def print_step(self):
        assert self.ema.step >= 0

    def write_back(self):  # as DDP's broadcast does
        dict(torch.nn.Sequential(self.ema).named_buffers())["0.step"].add_(0)

    def convert(self):  # as to() does
        self.ema._apply(lambda one: one if one.is_floating_point() else one.clone())


SCRIPTS = [
    "make train read", "make read train read", "pretrained make train read", "make pretrained read train read", "make head train read",
    "make steps read train read", "make save steps load train read", "steps make train read",
]  # fmt: skip
HISTORIES = {"nothing": [], "the same": [0], "another seed": [1], "both": [0, 1]}


def cells():
    """The plain rerun of each class is quick, and so is one cell of each script."""
    for kind, script, history in itertools.product(CLASSES, SCRIPTS, HISTORIES):
        is_quick = history == "another seed" and (script == SCRIPTS[0] or kind == "ExponentialMovingAverage")
        yield pytest.param(kind, script, history, marks=[] if is_quick else [pytest.mark.long])


@pytest.mark.parametrize(("kind", "script", "history"), list(cells()))
def test_a_script_gives_the_original_s_values_whatever_the_name_held(client, name, kind, script, history):
    expected = Job(kind).run(script).reads
    for seed in HISTORIES[history]:
        Job(kind, seed, name=name, client=client).run(script)
    job = Job(kind, name=name, client=client).run(script)
    assert job.reads == expected
    assert script.startswith("steps") or not job.warnings
    job = Job(kind, gives_optimizer=False, name=name, client=client, resume="never").run(script)
    assert job.reads == expected and not job.warnings


@pytest.mark.parametrize("gives_optimizer", [True, False])
@pytest.mark.parametrize("loads", ["load_model load_module", "load_module load_model read"])
@pytest.mark.parametrize(
    ("kind", "save"), [*((kind, "save") for kind in CLASSES), ("ModelEMA", "save_average"), ("EMA", "save_average")]
)
def test_a_second_stage_may_load_its_weights_into_the_ema_too(client, name, kind, save, loads, gives_optimizer):
    saved, script = Job(kind, name=name, client=client).run(f"make train {save}").saved, f"make {loads} train read"
    job = Job(kind, gives_optimizer=gives_optimizer, name=name, client=client).run(script, saved)
    assert job.reads == Job(kind).run(script, saved).reads and not job.warnings


@pytest.mark.parametrize("is_stored", [True, False])
@pytest.mark.parametrize(
    ("loads", "zero"),
    [("load load_average", "assign_step"), ("load load_average read", "fill_step write_back"), ("load", "fill_step")],
)
def test_a_step_of_0_starts_the_schedule_again(client, name, zero, loads, is_stored):
    first = Counted("EMA", name=name if is_stored else f"{name}/other", client=client).run("make train save keep")
    script = f"make {loads} {zero} train read"
    job = Counted("EMA", name=name, client=client).run(script, first.saved)
    original = Counted("EMA").run(script, first.saved)
    assert (job.reads[-1]["3.weight"], job.ema.step) == (original.reads[-1]["3.weight"], original.ema.step)


@pytest.mark.parametrize("script", ["print_step write_back", "write_back print_step", "print_step convert print_step"])
def test_a_step_that_is_only_written_back_is_no_count(client, name, script):
    saved = Job("EMA", name=name, client=client).run("make train save").saved
    job = Counted("EMA", name=name, client=client).run(f"make load {script} train read", saved)
    assert job.reads == Job("EMA").run("make train train read").reads and job.ema.step == 10


@pytest.mark.parametrize("options", [{}, {"resume": "never"}, {"name": None}])
def test_a_checkpoint_without_an_ema_may_be_loaded_after_the_constructor(client, name, options):
    saved = Job("ModelEMA", 5).run("make steps save").saved
    expected = Job("ModelEMA").run("load make read train read", saved).reads
    for _ in ("a new name", "a used name"):
        assert (
            Job("ModelEMA", **{"name": name, "client": client, **options}).run("make load read train read", saved).reads
            == expected
        )


@pytest.mark.parametrize("kind", CLASSES)
def test_a_resume_is_exact_and_silent(client, name, kind):
    expected = Job(kind).run("make train count train read").reads
    saved = Job(kind, name=name, client=client).run("make train save save_ema").saved
    for loads, options in (
        ("load", {}),
        ("load load_ema", {"gives_optimizer": False}),
        ("load load_ema", {"resume": "never"}),
    ):
        job = Job(kind, 1, name=name, client=client, **options).run(f"make {loads} count train read", saved)
        assert job.reads == expected and not job.warnings, options


def read_module(job, path):
    return job.case.module(job.ema, job.model).state_dict()


def read_file(job, path):
    job.ema.save(path)
    return copy.deepcopy(load_file(path))


def read_swapped(job, path):
    with job.case.swapped(job.ema, job.model):
        return copy.deepcopy(job.model.state_dict())


def read_copied(job, path):
    job.case.copy_to(job.ema, job.model)
    for _ in range(2):  # Further writes to the weights are no load either.
        job.model[3].bias.data += 1
        job.count()
    job.case.copy_to(job.ema, job.model)
    return copy.deepcopy(dict(job.model.named_parameters()))


@pytest.mark.filterwarnings("ignore::emad.ResumeWarning")
@pytest.mark.parametrize(
    ("kind", "read", "gives_optimizer"),
    [
        *itertools.product(["ModelEMA"], [read_module, read_file, read_swapped, read_copied], [True, False]),
        *((kind, read_swapped, True) for kind in ("AveragedModel", "ModelEmaV3", "ExponentialMovingAverage", "EMA")),
        ("EMAModel", read_file, True),
    ],
)
def test_each_load_before_the_first_update_gets_its_own_ema(client, name, tmp_path, kind, read, gives_optimizer):
    path, checkpoints = tmp_path / "ema.safetensors", []
    for seed, script in enumerate(["make train save", "make train save", "steps save make", "steps save make"]):
        job = Job(kind, seed, name=name if seed < 2 else f"{name}/{seed}", client=client)
        for word in script.split():
            getattr(job, word)()
        checkpoints.append((job.saved, plain(read(job, path))))
        job.ema.close()
    job = Job(kind, 9, gives_optimizer, name=name, client=client)
    job.make()
    for index in (1, 0, 2, 3, 1):  # The current run, an archived one, and two checkpoints of no run.
        job.saved, expected = copy.deepcopy(checkpoints[index])
        job.load()
        assert plain(read(job, path)) == expected, index
    saved = checkpoints[2][0]
    found, wanted = job.run("load train read", saved).reads, Job(kind).run("load make train read", saved).reads
    assert (found[-2], found[-1]["3.weight"]) == (wanted[0], wanted[1]["3.weight"])


@pytest.mark.filterwarnings("ignore::emad.ResumeWarning")
@pytest.mark.parametrize(("loads", "gives_optimizer"), [("load", True), ("load", False), ("load load_average", False)])
@pytest.mark.parametrize("is_first_stored", [True, False])
def test_a_score_does_not_hide_the_next_load(client, name, is_first_stored, loads, gives_optimizer):
    wanted = Job("ModelEMA", name=name, client=client).run("make train train save keep").saved
    first = Job("ModelEMA", 1, name=name if is_first_stored else f"{name}/1", client=client).run("make train save keep")
    job = Job("ModelEMA", 2, gives_optimizer, name=name, client=client)
    job.make()
    job.saved = first.saved
    for word in f"{loads} read score".split():
        getattr(job, word)()
    job.run(f"{loads} read score train read", wanted)
    assert job.reads[3:] == Job("ModelEMA").run("make train train read train read").reads[1:]
    assert [row["step"] for row in client.scores(name)["loss"]["scores"]] == [10]


def test_an_optimizer_that_is_loaded_after_a_score_keeps_the_loaded_average(client, name):
    saved = Job("ModelEMA", name=name, client=client).run("make train save keep").saved
    saved[3]["3.weight"] *= 1.01
    script = "make load load_average {} load train read"
    job = Job("ModelEMA", name=name, client=client).run(script.format("score"), saved)
    assert job.reads == Job("ModelEMA").run(script.format("set_updates"), saved).reads


def test_the_averaged_module_follows_each_load_under_a_new_name(client, name):
    checkpoints = [Job("ModelEMA", seed).run("make steps save").saved for seed in (1, 2)]
    job = Job("ModelEMA", name=name, client=client)
    job.make()
    with job.ema:
        for saved in checkpoints:
            job.saved = saved
            job.load()
            assert plain(job.ema.ema.state_dict()) == plain(job.saved[0])


def test_a_resumed_ema_that_was_used_outlasts_the_optimizer_and_the_layers(client, name, tmp_path):
    saved = Job("ModelEMA", name=name, client=client).run("make train save").saved
    job = Job("ModelEMA", 1, name=name, client=client)
    job.saved = saved
    job.make()
    with job.ema:
        job.load()
        job.ema.copy_to(job.model)
        job.optimizer.state.clear()
        job.model.to("meta")
        assert job.ema.save(tmp_path / "ema.safetensors").step == 5


@pytest.mark.parametrize("script", ["make read read", "load_model make train"])
def test_a_guess_warns_once_with_both_ways_out(client, name, script):
    saved = Job("ModelEMA", name=name, client=client).run("make train save").saved
    job = Job("ModelEMA", 1, gives_optimizer=False, name=name, client=client).run(script, saved)
    (warning,) = job.warnings
    with pytest.raises(emad.ResumeWarning, match=WAYS_OUT):
        raise warning
    assert job.reads[:1] in ([], [[0]])
    assert (
        not Job("ModelEMA", 1, gives_optimizer=False, name=name, client=client, resume="must")
        .run(script, saved)
        .warnings
    )


@pytest.mark.parametrize(
    ("schedule", "write", "warns"),
    [
        ("constant:decay=0.999", "pretrained", True),
        ("constant:decay=0.999", "head", False),
        ("yolo", "pretrained", False),
        ("swa", "pretrained", False),
    ],
)
def test_replaced_weights_that_the_ema_would_keep_are_warned_of(client, name, schedule, write, warns):
    for options in ({"name": name}, {"name": name}, {"gives_optimizer": False}):
        job = Job("ModelEMA", client=client, schedule=schedule, **options).run(f"make {write} train")
        assert [type(one) for one in job.warnings if "were replaced" in str(one)] == [emad.UsageWarning] * warns


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_a_run_with_an_own_function_has_checksums_of_the_raw_weights(client, name, dtype):
    model = torch.nn.Conv2d(40, 50, 3).to(dtype, memory_format=torch.channels_last)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    options = {"avg_fn": own_function, "optimizer": optimizer, "name": name, "client": client}
    for count in (3, 6):
        with emad.torch.AveragedModel(model, **options) as averaged:
            optimizer.load_state_dict(optimizer.state_dict())
            for _ in range(3):
                optimizer.step()
                model.weight.data.normal_()
                averaged.update_parameters(model)
            assert averaged.n_averaged == count
            averaged.flush()


@pytest.mark.parametrize("way", ["replaced", "refused first", "closed"])
def test_a_removed_name_is_as_good_as_a_new_one(client, name, way):
    model = torch.nn.Linear(4, 2)
    old = emad.torch.ModelEMA(model, name=name, client=client)
    old.ema.eval()
    old.update(model)
    old.flush()
    if way == "refused first":
        with pytest.raises(emad.ManifestError):
            emad.torch.ModelEMA(torch.nn.Linear(4, 3), name=name, client=client, resume="must")
    client.remove(name)
    if way == "closed":
        old.close()
    with emad.torch.ModelEMA(torch.nn.Linear(4, 3), name=name, client=client) as new:
        assert new.updates == 0 and not client.history(name)["archived"]


class Transformer(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.positions = torch.nn.Parameter(torch.arange(4096 * 32.0).sin().view(-1, 32), requires_grad=False)
        self.layers = torch.nn.Sequential(
            *(torch.nn.TransformerEncoderLayer(32, 2, 64, 0.0, batch_first=True) for _ in range(2))
        )

    def forward(self, x):
        return self.layers(x + self.positions[:8])


def convolutions():
    blocks = (
        (torch.nn.Conv1d(*sizes, 3, padding=1), torch.nn.BatchNorm1d(sizes[1]), torch.nn.GELU())
        for sizes in ((8, 32), (32, 32), (32, 8))
    )
    return torch.nn.Sequential(*itertools.chain(*blocks))


@pytest.mark.long
@pytest.mark.parametrize("build", [Transformer, convolutions])
def test_a_network_resembles_its_own_past_and_no_other_seed(build):
    stages = []
    for seed in range(3):
        torch.manual_seed(seed)
        model = build()
        optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
        for step in range(301):
            if step in (0, 30, 300):
                stages.append((seed, copy.deepcopy(dict(model.named_parameters()))))
            inputs = torch.randn(4, 8, 32, generator=torch.Generator().manual_seed(step))
            optimizer.zero_grad()
            (model(inputs) - inputs.roll(1, 1).abs()).square().mean().backward()
            optimizer.step()
    for (seed, one), (other_seed, other) in itertools.combinations(stages, 2):
        assert (sum(resemblance.vote(one[key], other[key]) for key in resemblance.choose(one)) > 0) == (
            seed == other_seed
        )

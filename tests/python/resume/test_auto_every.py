"""What every="auto" must not break when it chooses more than 1."""

import copy
import warnings

import auto_every
import emad.torch
import pytest
import torch
from conftest import IMPORT_PATH
from emad._ema.resume import names
from emad._push.pace import TRIAL_UPDATES
from ranks import need_gloo, run_ranks

OPTIMIZERS = {"Adam": torch.optim.Adam, "SGD": torch.optim.SGD}


@pytest.fixture(autouse=True)
def every(request, monkeypatch):
    needed = getattr(request, "param", 4)
    auto_every.force(monkeypatch.setattr, needed)
    monkeypatch.setattr(names, "use_of", lambda _: names.Use())  # each EMA counts as one of another process
    return needed


class Job:
    def __init__(self, client, name, weights=None, optimizer="Adam", model=None, **options):
        torch.manual_seed(0)
        self.model = model or torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Linear(8, 8))
        if weights is not None:
            self.model.load_state_dict(weights)
        self.optimizer = OPTIMIZERS[optimizer](self.model.parameters(), 1e-3)
        options = {"decay": 0.9999, "tau": 5, "every": "auto", **options}
        self.ema = emad.torch.ModelEMA(self.model, optimizer=self.optimizer, client=client, name=name, **options)

    def train(self, count):
        for _ in range(count):
            self.optimizer.zero_grad()
            self.model(torch.ones(8)).square().mean().backward()
            self.optimizer.step()
            self.ema.update(self.model)
        return self

    def checkpoint(self):
        return copy.deepcopy((self.model.state_dict(), self.optimizer.state_dict()))

    def load(self, checkpoint):
        self.model.load_state_dict(checkpoint[0])
        self.optimizer.load_state_dict(checkpoint[1])
        return self


@pytest.mark.parametrize("every", [4, 13], indirect=True)
@pytest.mark.parametrize("lost", [0, 30], ids=["last step", "earlier step"])
def test_a_job_resumes_by_name_between_two_copies(client, name, every, lost):
    first = Job(client, name).train(43)
    checkpoint, last = first.checkpoint(), first.ema.state_dict()["ema"]
    with first.ema:
        first.ema.score(accuracy=1)  # This stores the last copy.
        first.train(lost)
    second = Job(client, name, updates=43).load(checkpoint)
    with pytest.warns(emad.ResumeWarning, match="at step 43 with the last EMA"):
        second.train(1)
    assert second.ema.updates == 44
    torch.testing.assert_close(second.ema.state_dict()["ema"], last, rtol=0, atol=0.01)
    assert second.train(60).ema.state_dict()["updates"] == 104 and client.show(name)["step"] == 104


@pytest.mark.parametrize(("options", "updates"), [({}, 1), ({"updates": 31}, 32), ({"resume": "auto"}, 29)])
@pytest.mark.filterwarnings("ignore::emad.ResumeWarning")
@pytest.mark.parametrize("optimizer", OPTIMIZERS)
def test_a_job_resumes_between_copies_only_if_asked(client, name, optimizer, options, updates):
    first = Job(client, name, optimizer=optimizer).train(31)
    first.ema.close()
    with Job(client, name, optimizer=optimizer, **options).load(first.checkpoint()).train(1).ema as ema:
        assert ema.updates == updates


@pytest.mark.parametrize("optimizer", OPTIMIZERS)
@pytest.mark.parametrize(("every", "start"), [(1, "related weights"), (4, "new head")], indirect=["every"])
@pytest.mark.filterwarnings("error::emad.ResumeWarning", "ignore::emad.DaemonWarning")
def test_a_second_fine_tuning_starts_its_own_ema_after_a_run_with_gaps(client, name, optimizer, every, start):
    def fine_tuning(seed):
        torch.manual_seed(0)
        model = torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(3)))
        torch.manual_seed(seed)
        model[2].reset_parameters() if start == "new head" else model[2].weight.data.add_(seed / 100)
        return Job(client, name, optimizer=optimizer, model=model)

    with (first := fine_tuning(1).train(3)).ema:
        checkpoint = first.checkpoint()
        first.ema.fence()
        torch.nn.init.constant_(first.model[0].weight, torch.nan)
        first.train(1).ema.flush()
        first.load(checkpoint).train(40)
    with (second := fine_tuning(2)).ema:
        swap(second, None)
        assert second.train(1).ema.updates == 1


def swap(job, _):
    with job.ema.average_parameters(job.model):
        pass


READS = {
    "swap": swap,
    "module": lambda job, _: job.ema.ema(torch.ones(8)),
    "state": lambda job, _: job.ema.state_dict(),
    "file": lambda job, folder: job.ema.save(folder / "ema.safetensors"),
}


@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("step", [28, 31], ids=["earlier weights", "final weights"])
def test_an_evaluation_that_gets_the_raw_weights_is_warned(client, name, tmp_path, read, step):
    first = Job(client, name).train(step)
    weights = first.checkpoint()[0]
    first.train(4 * (step == 28)).ema.close()
    job = Job(client, name, weights)
    with pytest.warns(emad.ResumeWarning, match="raw weights"), job.ema:
        READS[read](job, tmp_path)


@pytest.mark.parametrize("start", ["scratch", "state", "never", "fine-tuning"])
def test_other_jobs_are_not_warned_of_raw_weights(client, name, start):
    first = Job(client, name).train(31)
    with first.ema:
        weights, state = first.checkpoint()[0], first.ema.state_dict()
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.EmadWarning)
        job = Job(client, name, None if start == "scratch" else weights, resume="never" if start == "never" else None)
        with job.ema:
            job.ema.state_dict()
            if start == "state":
                job.ema.load_state_dict(state)
            assert job.ema.updates == 31 * (start == "state")
            job.train(1)


@pytest.mark.parametrize("every", [13], indirect=True)
@pytest.mark.parametrize(
    ("options", "limit"),
    [
        ({}, 13),
        ({"decay": 0.997}, 7),
        ({"decay": 0.9}, 1),
        ({"profiles": {"raw": "raw"}}, 1),
        ({"precision": "model"}, 1),
        ({"decay": 0.9, "every": 5}, 5),
    ],
)
@pytest.mark.filterwarnings("ignore:.*lacks the profiles")
def test_a_loaded_choice_obeys_the_limits_of_the_new_job(client, name, options, limit):
    with (first := Job(client, name).train(30)).ema:
        state = first.ema.state_dict()
    with (job := Job(client, name, **options)).ema:
        job.ema.load_state_dict(state)
        assert (job.ema.every, job.train(TRIAL_UPDATES + 1).ema.every) == (limit, limit)


def test_the_choice_obeys_limits_that_come_later(client, name):
    job = Job(client, name).train(30)
    parameters = list(job.model.parameters())
    with job.ema, emad.torch.EMAModel(parameters, every="auto", client=client) as other:
        for _ in range(30):
            other.step(parameters)
        assert (job.ema.every, other.every) == (4, 4)
        other.decay = 0.9
        other.step(parameters)
        assert other.every == 1
        try:
            torch.use_deterministic_algorithms(True)
            assert job.train(1).ema.every == 1
        finally:
            torch.use_deterministic_algorithms(False)


@pytest.mark.parametrize("read", ["swap", "module"])
@pytest.mark.parametrize(
    ("is_read", "chosen"),
    [(lambda step: step % 10, 1), (lambda step: step > 30, 1), (lambda step: step % 5 == 0, 4)],
    ids=["nearly every step", "after a burn-in", "validation"],
)
def test_a_teacher_is_updated_at_every_step(client, name, read, is_read, chosen):
    with (job := Job(client, name)).ema:
        for step in range(1, 51):
            job.train(1)
            if is_read(step):
                READS[read](job, None)
        assert job.ema.every == chosen


TEACHERS = """
import sys, warnings
sys.path[:0] = sys.argv[3].split(":")
import auto_every, emad.torch, torch, torch.distributed as dist

auto_every.force(setattr, 4)
dist.init_process_group("gloo")
is_sharded = sys.argv[2] == "stages"
for burn_in in (0, 30):
    model = torch.nn.ModuleDict({str(dist.get_rank() * is_sharded): torch.nn.Linear(2, 2)})
    wrapped = model if is_sharded else torch.nn.parallel.DistributedDataParallel(model)
    options = {"name": f"{sys.argv[1]}/{burn_in}", "group": dist.group.WORLD if is_sharded else None, "timeout": 240}
    options["every"] = "auto"
    with emad.torch.ModelEMA(wrapped, tau=5, **options) as ema, warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")
        for step in range(60):
            dist.barrier()
            ema.update(wrapped)
            if step >= burn_in:
                with ema.average_parameters(wrapped):
                    pass
        is_late = is_sharded and burn_in > 0
        assert ema.every == (4 if is_late else 1), ema.every
        assert [one.category for one in heard] == [emad.UsageWarning] * is_late, heard
        dist.barrier()
dist.destroy_process_group()
"""


@need_gloo
@pytest.mark.long
@pytest.mark.parametrize("layout", ["replicas", "stages"])
def test_all_ranks_of_a_teacher_keep_the_same_value(daemon, name, layout):
    run_ranks(daemon, ["-c", TEACHERS, name, layout, IMPORT_PATH])

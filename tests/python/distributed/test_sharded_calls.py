"""Calls that a sharded model makes hard: those of one rank alone, and a forward pass whose input needs a gradient."""

import pytest
from pages import upgrade_step
from ranks import need_gloo, run_ranks
from test_reruns_ranks import LOADED, PROGRAM

pytestmark = need_gloo

JOB = PROGRAM.partition('warnings.simplefilter("error", emad.EmadWarning)')[0] + LOADED.partition("stored, other =")[0]

GRADIENT = """
import dataclasses, pytest


@dataclasses.dataclass(frozen=True)
class Output:
    values: dict


class Net(torch.nn.Linear):
    def forward(self, batch, pack=lambda output: output):
        return pack(super().forward(batch["x"]))


torch.manual_seed(0)
oracle, x = Net(4, 4).requires_grad_(False), torch.randn(2, 4, requires_grad=True)
model = wrap(copy.deepcopy(oracle).requires_grad_())
ema = emad.torch.ModelEMA(model, name=name)
assert not ema.ema({"x": x.detach()}).requires_grad
with torch.no_grad():
    assert not ema.ema({"x": x}).requires_grad

target = ema.ema({"x": x}).mul_(2).detach()  # A teacher whose output is detached needs no backward pass.
torch.testing.assert_close(target, 2 * oracle({"x": x}))
(model({"x": x}) - target).square().sum().backward()

packed = ema.ema(batch={"x": x}, pack=lambda output: Output({"y": output, "best": output.argmax(), "x": x}))
assert packed.values["x"] is x and not packed.values["best"].requires_grad
for output in (ema.ema({"x": x}), packed.values["y"]):
    with pytest.raises(RuntimeError, match="no backward pass"):
        (output + x).sum().backward()
with pytest.raises(RuntimeError, match="no backward pass"):
    ema.ema({"x": x}, lambda output: torch.distributions.Normal(output, 1))

with ema.average_parameters(model):  # The way out that the error names.
    gradient = torch.autograd.grad(model({"x": x}).square().sum(), x)
torch.testing.assert_close(gradient, torch.autograd.grad(oracle({"x": x}).square().sum(), x))

tangent = torch.ones(2, 4)
with torch.autograd.forward_ad.dual_level():
    dual = {"x": torch.autograd.forward_ad.make_dual(x, tangent)}
    torch.testing.assert_close(*(torch.autograd.forward_ad.unpack_dual(one(dual))[1] for one in (ema.ema, oracle)))
dist.barrier()
dist.destroy_process_group()
"""


def test_the_averaged_module_never_drops_the_gradient_of_its_input_silently(daemon, tmp_path, name):
    assert upgrade_step("A backward pass through") == ["torch.no_grad()", "average_parameters()"]
    run_ranks(daemon, ["-c", JOB + GRADIENT, name, "shards", tmp_path, "1"])


FLUSH = """
job = Job(0).make().train()
state = copy.deepcopy(job.ema.state_dict())
job.train().end()
job = Job(1).make()
job.ema.load_state_dict(state)
if dist.get_rank() == 0:
    with impatient(job), warnings.catch_warnings(record=True) as caught:
        job.ema.flush()
    assert "call flush() on all ranks" in str(caught[0].message)
dist.barrier()
with warnings.catch_warnings(action="error"), impatient(job, 30):
    job.ema.flush()
assert client.show(name)["step"] == 3
dist.barrier()
dist.destroy_process_group()
"""


def test_all_ranks_can_flush_after_one_has_flushed_alone(daemon, tmp_path, name):
    run_ranks(daemon, ["-c", JOB + FLUSH, name, "shards", tmp_path, "1"])


RESUMES = """
import pytest


def alone(job, work, seconds=1800):  # A rank that waited that long would fail the test.
    dist.barrier()
    if dist.get_rank() == 1:
        with impatient(job, seconds):
            work()
    dist.barrier()


def resumed(saved, is_optimizer_first=False, **options):
    job = Job(9).make(**options)
    if is_optimizer_first:
        job.optimizer.load_state_dict(copy.deepcopy(saved.optimizer.state_dict()))
    job.load(saved, optimizer=not is_optimizer_first)
    job.expected, job.count = saved.expected, saved.count
    return job


def checkpoint_of(job):
    job.ema.flush()
    dist.barrier()
    client.checkpoint(name)
    saved = Job(8).load(job)
    saved.ema = job.ema
    return saved


def train(seed):
    job = Job(seed).make().train()
    return checkpoint_of(job), job.train().end()
"""

ALONE = """
archived = train(0)[1]
earlier, newest = train(1)
warnings.simplefilter("error", emad.ResumeWarning)
for saved, options in ((archived, {}), (earlier, {"is_optimizer_first": True}), (earlier, {"optimizer": None})):
    job = resumed(saved, **options)
    alone(job, lambda: check_file(job, job.count, job.expected))
    job.ema.close()
    dist.barrier()

job = resumed(newest)
alone(job, lambda: check_file(job, 6, job.expected))
job.load(earlier)  # The first answer must not serve for the second checkpoint.
alone(job, lambda: pytest.raises(emad.TimeoutError, job.ema.save, path), 0.1)
check_file(job, 3, job.expected)
job.ema.close()
dist.barrier()

job = resumed(earlier)
job.ema.state_dict()
ema, job.ema = job.ema, None
job.train(1).ema = ema  # A step without an update is no load, so what all ranks have read still holds.
alone(job, lambda: check_file(job, 3, job.expected))
job.ema.close()
dist.barrier()

warnings.simplefilter("error", emad.MetricWarning)
job = resumed(earlier)
alone(job, lambda: job.ema.score(loss=3))
assert client.scores(name)["loss"]["best"]["step"] == 3
job.train(1).end()
assert [(row["step"], row["value"]) for row in client.scores(name)["loss"]["scores"]] == [(3, 3)]

warnings.simplefilter("ignore", emad.ResumeWarning)
other = Job(2).train()  # A new EMA starts from these weights, of which one rank has only a part.
for one in (name + "/new", name):
    job = Job(9).make(one).load(other)
    alone(job, lambda: pytest.raises(emad.TimeoutError, job.ema.save, path), 0.1)
    alone(job, lambda: job.ema.score(loss=1), 0.1)
    assert one != name or client.scores(name)["loss"]["best"]["value"] == 3
    job.train(1).end()
assert [(row["step"], row["value"]) for row in client.scores(name)["loss"]["scores"]] == [(0, 1)]
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("layout", ["shards", pytest.param("flat", marks=pytest.mark.long)])
def test_one_rank_saves_and_scores_the_ema_that_the_job_resumes(own_daemon, tmp_path, name, layout):
    assert upgrade_step("one rank's `save()` raises") == ["save()"]
    run_ranks(own_daemon, ["-c", JOB + RESUMES + ALONE, name, layout, tmp_path, "1"])


VALIDATED = """
def warned(work):
    with warnings.catch_warnings(record=True, action="always") as caught:
        work()
    return " ".join(str(one.message) for one in caught)


def resume(state):
    job = resumed(saved, name=name)
    if state:
        job.ema.load_state_dict(state)
    job.ema.state_dict()
    for rank in (1, 0):  # Under DDP, rank 0's score opens the run.
        if dist.get_rank() == rank:
            job.ema.score(loss=3)
        dist.barrier()
    return job


base = name
for case in ("name", "state", "state ahead of the run", "evaluation"):
    name = f"{base}/{case.replace(' ', '-')}"
    job = Job(0).make(name).train()
    state, saved = copy.deepcopy(job.ema.state_dict()), checkpoint_of(job) if case == "name" else Job(8).load(job)
    saved.ema = job.ema
    job.train().end()
    if case == "state ahead of the run":  # As if a crash had lost the run's last steps.
        first, later = state, Job(9).make(name).load(job).train().end()
        state, saved = later.ema.state_dict(), later
        job = Job(9).make(name)
        job.ema.load_state_dict(first)
        job.ema.update(job.model)
        job.ema.close()
        dist.barrier()
    if case == "evaluation":  # Without an update the daemon never gets this version.
        if layout == "shards":
            jobs = []
            assert not warned(lambda: jobs.append(resume(state)))
            assert "is no longer in memory" in warned(jobs[0].ema.close)
            assert client.scores(name)["loss"]["best"]["step"] == 3
        continue
    assert not (said := warned(lambda: resume(case != "name" and state).train(2).end())), (case, said)
    best = client.scores(name)["loss"]["best"]
    with client.view(best["model"]) as view:
        assert view.step == saved.count
        values = [view.tensor(key) for key in ("0.weight", "0.bias", "2.weight", "2.bias")]
        torch.testing.assert_close(values, saved.expected)
dist.barrier()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("layout", ["shards", "replicas"])
def test_a_resume_that_validates_before_its_first_update_gives_no_warning(own_daemon, tmp_path, name, layout):
    run_ranks(own_daemon, ["-c", JOB + RESUMES + VALIDATED, name, layout, tmp_path, "1"])


COUNTED = """
def check_count(job):
    assert job.ema.updates == job.count, (job.ema.updates, job.count)


earlier, newest = train(0)
other = Job(2).train()
warnings.simplefilter("error", emad.EmadWarning)
job = resumed(earlier)
for saved in (earlier, other, newest, earlier):
    check_count(job.load(saved))
    dist.barrier()
if layout == "replicas":
    job.ema.close()
    dist.barrier()
    check_count(job := resumed(earlier, optimizer=None))
    job.check().train(1).end()
    dist.destroy_process_group()
    sys.exit()
alone(job, lambda: check_file(job, 3, job.expected))  # Reading the count has fetched no values.
job.ema.close()
dist.barrier()

job = Job(9).make().load(other)
alone(job, lambda: check_count(job), 0.1)
alone(job, lambda: check_count(job))  # A rank waits only once for the same weights.
job.ema.close()
dist.barrier()

job = resumed(earlier)
alone(job, lambda: check_count(job))
job.check().train(1).end()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("layout", ["shards", "replicas", pytest.param("flat", marks=pytest.mark.long)])
def test_the_update_count_is_that_of_the_loaded_weights(own_daemon, tmp_path, name, layout):
    run_ranks(own_daemon, ["-c", JOB + RESUMES + COUNTED, name, layout, tmp_path, "1"])

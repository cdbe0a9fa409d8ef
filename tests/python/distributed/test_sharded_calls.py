"""Calls that a sharded model makes hard: those of one rank alone, and a forward pass whose input needs a gradient."""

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

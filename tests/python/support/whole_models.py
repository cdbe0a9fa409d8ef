"""A training with one of the classes, beside an EMA in a deep copy, and the check of every way out of it."""

import contextlib
import copy
import warnings

import emad
import emad.torch
import pytest
import torch
from ema_classes import KINDS
from emad._files.torch_files import map_safetensors
from emad._models.modules import is_unreadable

MODULES = {"ModelEMA": "ema", "AveragedModel": "module", "ModelEmaV3": "module", "EMA": "ema_model"}


class Job:
    """The schedule must have the decay 0.5. follows: how the names of the tensors that follow the model begin."""

    def __init__(self, kind, make, schedule, follows, **options):
        torch.manual_seed(0)
        self.kind, self.model, self.follows = kind, make(), follows
        self.optimizer = torch.optim.SGD([one for one in self.model.parameters() if one.requires_grad], 0.05)
        own = {"EMA": {"include_online_model": False}, "AveragedModel": {"use_buffers": "tf:" not in schedule}}
        own = own.get(kind, {}) if kind in MODULES else {"module": self.model}
        if kind == "EMA" and "tf:" in schedule:
            self.follows = ()  # its original averages buffers, whatever the schedule
        self.averages = {name: one.detach().clone() for name, one in self.averaged().items()}
        self.ema = KINDS[kind].make(self.model, schedule=schedule, optimizer=self.optimizer, **own, **options)

    def averaged(self):
        buffers = self.model.named_buffers() if self.kind in MODULES else ()
        named = (one for one in (*self.model.named_parameters(), *buffers) if not one[0].startswith(self.follows))
        return {name: one for name, one in named if one.is_floating_point() and not is_unreadable(one)}

    @staticmethod
    def batch(step):
        return torch.randn(16, 8, generator=torch.Generator().manual_seed(step)) + 1

    def train(self, first, last):
        for step in range(first, last + 1):
            self.optimizer.zero_grad()
            self.model.train()(self.batch(step)).square().mean().backward()
            self.optimizer.step()
            KINDS[self.kind].update(self.ema, self.model)
            for name, tensor in self.averaged().items():
                self.averages[name].lerp_(tensor.detach(), 0.5)
        return self

    def expected(self):
        made = copy.deepcopy(self.model)
        for name, tensor in (*made.named_parameters(), *made.named_buffers()):
            if name in self.averages:
                tensor.data.copy_(self.averages[name])
        return made.eval()

    def check(self, model):
        torch.testing.assert_close(model.eval()(self.batch(0)), self.expected()(self.batch(0)), rtol=1e-3, atol=1e-4)

    def module(self):
        if self.kind in MODULES:
            return getattr(self.ema, MODULES[self.kind])
        made = copy.deepcopy(self.model)
        for parameter, value in zip(made.parameters(), self.ema.shadow_params):
            if not is_unreadable(parameter):
                parameter.data.copy_(value)
        return made

    @contextlib.contextmanager
    def swapped(self):
        if self.kind == "EMAModel":
            self.ema.store(self.model.parameters())
            self.ema.copy_to(self.model.parameters())
            yield
            self.ema.restore(self.model.parameters())
        else:
            with self.ema.average_parameters(*[self.model] * (self.kind not in ("EMA", "ExponentialMovingAverage"))):
                yield

    def with_values(self, values):
        """A copy of the model with the tensors that a reader has got."""
        made = copy.deepcopy(self.model)
        for name, tensor in (*made.named_parameters(), *made.named_buffers()):
            if name in values and not is_unreadable(tensor):
                tensor.data.copy_(values[name])
        return made


def keys_of(state):
    if isinstance(state, dict):
        return {key: keys_of(value) for key, value in state.items()}
    return len(state) if isinstance(state, list) else None


def check_every_way(kind, make, schedule, follows, lacks, *, client, run, name, folder, is_distributed=True):
    """lacks: how the names of the tensors begin that readers do not get."""
    early, late = (Job(kind, make, schedule, follows, client=client, name=f"{name}/{one}") for one in ("early", "late"))
    keys, kept = keys_of(early.ema.state_dict()), early.module()
    for step in range(1, 5):
        early.train(step, step).check(kept if kind in MODULES else early.module())
        with early.swapped():
            early.check(early.model)
    late.train(1, 4).check(late.module())
    assert keys_of(late.ema.state_dict()) == keys
    if kind in MODULES:
        if "tf:" in schedule:  # two classes have rules for buffers, as their originals treat them
            lacks = {"EMA": ("norm.num",), "AveragedModel": ()}.get(kind, lacks)
        assert kept.state_dict().keys() == late.model.state_dict().keys()
    if kind in MODULES and kind != "EMA":
        other = make()
        if not any(map(is_unreadable, other.parameters())):
            with late.ema.average_parameters(other):
                late.check(other)
        late.ema.copy_to(other)
        late.check(other)
    check_readers(late, lacks, client, run, folder)
    resumed = Job(kind, make, schedule, follows, client=client, name=name)
    check_resume(late, early, resumed, folder, is_distributed)


def check_readers(job, lacks, client, run, folder):
    parameters, buffers = dict(job.model.named_parameters()), dict(job.model.named_buffers())
    names = [*parameters, *buffers]
    absent = {name for name in names if name.startswith(lacks) or (job.kind not in MODULES and name in buffers)}
    job.ema.save(folder / "saved.pt")
    job.check(job.with_values(torch.load(folder / "saved.pt", weights_only=False)))
    done = run("export", job.ema.name, "-o", folder / "exported.safetensors")
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always", emad.ModelWarning)
        client.export(job.ema.name, None, folder / "client.safetensors")
    exported = map_safetensors(folder / "exported.safetensors")[0]
    assert set(names) - exported.keys() == absent
    for said in (done.stderr, " ".join(str(one.message) for one in heard)):
        assert any(f"'{name}'" in said for name in absent) if absent else "lack" not in said, said
    job.check(job.with_values(exported))
    with client.view(job.ema.name) as view:
        reader = copy.deepcopy(job.model)
        if not absent:
            reader.load_state_dict(view.state_dict(), strict=True)
            view.load_into(reader)
        elif all(is_unreadable(job.model.state_dict(keep_vars=True)[name]) for name in absent):
            with pytest.warns(emad.ModelWarning, match="quantized"):
                view.load_into(reader)
        else:
            with pytest.raises(emad.ManifestError, match="drop=|schedule|parameters|quantized"):
                view.load_into(reader)
            view.load_into(reader, strict=False)
    job.check(reader)


def check_resume(job, uninterrupted, resumed, folder, is_distributed):
    """A new job loads a checkpoint of step 4 into its own first state, and must end as the other one does."""
    state = job.ema.state_dict()
    if is_distributed:
        checkpoints = pytest.importorskip("torch.distributed.checkpoint")
        checkpoints.save({"ema": state}, checkpoint_id=folder / "checkpoint")
        loaded = {"ema": resumed.ema.state_dict()}
        checkpoints.load(loaded, checkpoint_id=folder / "checkpoint")
    else:
        torch.save({"ema": state}, folder / "checkpoint.pt")
        loaded = torch.load(folder / "checkpoint.pt", weights_only=False)
    own = dict((*job.model.named_parameters(), *job.model.named_buffers()))
    for name, tensor in (*resumed.model.named_parameters(), *resumed.model.named_buffers()):
        if not is_unreadable(tensor):
            tensor.data.copy_(own[name])
    resumed.ema.load_state_dict(loaded["ema"])
    uninterrupted.train(5, 6).check(resumed.train(5, 6).module())
    resumed.ema.load_state_dict(resumed.ema.state_dict())
    uninterrupted.check(resumed.module())
    for one in (job, uninterrupted, resumed):
        one.ema.close()

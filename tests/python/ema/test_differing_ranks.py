"""DDP ranks whose parameters differ. As a program this file is one of two ranks."""

import contextlib
import copy
import itertools
import random
import sys
import time
import warnings
from pathlib import Path
from unittest import mock

import emad.torch
import pytest
import torch
import torch.distributed as dist
from emad._ema import reader, replica_weights
from emad._group import copies
from emad._ranks import rendezvous
from torch.nn.parallel import DistributedDataParallel

sys.path.append(str(Path(__file__).parents[1] / "support"))  # for the ranks
from ema_classes import KINDS

DECAY = {"schedule": "constant:decay=0.75"}
WRITES = "max_norm", "codebook", "actnorm"


class Net(torch.nn.Module):
    """Its forward pass writes to parameters, with values from the rank's own batch."""

    def __init__(self, writes=(), seed=0):
        super().__init__()
        torch.manual_seed(seed)
        self.writes, self.has_run = writes, False
        self.table = torch.nn.Embedding(40, 6, max_norm=1.0 if "max_norm" in writes else None)
        self.codebook = torch.nn.Parameter(torch.zeros(6), requires_grad=False)
        self.shift = torch.nn.Parameter(torch.zeros(6))
        self.layers = torch.nn.Sequential(torch.nn.Linear(6, 6), torch.nn.BatchNorm1d(6), torch.nn.Linear(6, 6))

    def forward(self, indices):
        rows = self.table(indices)
        if "codebook" in self.writes:
            self.codebook.data.lerp_(rows.detach().mean(0), 0.1)
        if "actnorm" in self.writes and not self.has_run:
            self.shift.data.copy_(-rows.detach().mean(0))
        self.has_run = True
        return self.layers(rows + self.shift + self.codebook)


class Job:
    """Trains with one of the classes, and computes this rank's EMA beside it."""

    def __init__(self, kind, net, is_wrapped=True, **options):
        self.net, self.kind, self.model = net, KINDS[kind], DistributedDataParallel(net) if is_wrapped else net
        self.optimizer = torch.optim.SGD([one for one in net.parameters() if one.requires_grad], 0.05)
        self.ema = self.kind.make(net, optimizer=self.optimizer, **DECAY, **options)
        self.wanted = [one.detach().clone() for one in net.parameters()]
        self.batches = torch.Generator().manual_seed(dist.get_rank())

    def train(self, count):
        copies_frozen = isinstance(self.ema, emad.torch.EMAModel)
        for _ in range(count):
            self.optimizer.zero_grad()
            (self.model(torch.randint(40, (8,), generator=self.batches)) - 1).square().mean().backward()
            self.optimizer.step()
            self.kind.update(self.ema, self.net)
            for average, weight in zip(self.wanted, self.net.parameters()):
                average.lerp_(weight.detach(), 1 if copies_frozen and not weight.requires_grad else 0.25)
        return self

    def leave_ddp(self, parts):
        """No collective keeps the ranks in step any more. With the same batches they still stay equal."""
        self.model = self.net
        self.batches.manual_seed(dist.get_rank() * parts)
        return self

    def check_readable(self):
        self.kind.shown(self.ema)
        dist.barrier()

    def check_module(self):
        torch.testing.assert_close([one.detach() for one in self.kind.shown(self.ema)], self.wanted, rtol=0, atol=2e-6)
        dist.barrier()

    def check_state(self):
        """Checks that state_dict() has rank 0's EMA, whatever its keys are."""
        first = copy.deepcopy(self.wanted)
        for one in first:
            dist.broadcast(one, 0)
        state = self.ema.state_dict()
        values = state.get("shadow_params") or [
            one for key, one in state.get("ema", state).items() if "online" not in key
        ]
        for one in first:
            alike = (other for other in values if torch.is_tensor(other) and other.shape == one.shape)
            assert any(torch.allclose(one, other.to(one.dtype), rtol=0, atol=2e-6) for other in alike)
        if hasattr(self.ema, "is_sharded"):
            with self.ema.average_parameters(self.net):
                torch.testing.assert_close([one.detach() for one in self.net.parameters()], first, rtol=0, atol=2e-6)
        dist.barrier()

    def close(self):
        self.ema.close()
        dist.barrier()


def random_scripts(seeds):
    for seed in seeds:
        draw = random.Random(seed)
        kind, writes = list(KINDS)[seed % len(KINDS)], draw.sample(WRITES, draw.randint(1, 3))
        print(seed, kind, writes, flush=True)
        job = Job(kind, Net(writes), name=f"random-{seed}").train(draw.randint(1, 4))
        _held = None
        for action in draw.choices(["train", "train", "module", "state", "hold", "drop"], k=8):
            match action:
                case "train":
                    job.train(draw.randint(1, 6))
                case "module":
                    job.check_module()
                case "state":
                    job.check_state()
                case _:
                    _held = job.kind.shown(job.ema) if action == "hold" else None
        job.check_module()
        job.close()


def ranks_that_part_later(rank):
    for kind in KINDS:
        job = Job(kind, Net(), name=f"late-{kind}").train(12)
        with mock.patch.object(rendezvous, "ask") as ask, mock.patch("emad._group.copies.Copies.exchange_sums") as sums:
            job.train(3).check_module()
        assert not (ask.called or sums.called)
        job.model = job.net  # As with local SGD, the gradients are no longer shared.
        job.train(5)
        dist.barrier()
        job.check_state()
        if rank:
            with pytest.raises(emad.ManifestError, match=r"differs from rank 0's.*average_parameters.*own name="):
                job.kind.shown(job.ema)
            dist.barrier()
        else:
            job.check_module()
        job.check_state()
        job.close()
    job = Job("ModelEMA", Net(), name=f"late-own-{rank}").train(12)
    job.model = job.net
    job.train(5).check_module()
    job.close()


def refused(if_differs):
    if if_differs and dist.get_rank():
        return pytest.raises(emad.ManifestError, match="differs from rank 0's")
    return contextlib.nullcontext()


def read_on_rank_1(job, differs):
    job.ema.flush()
    dist.barrier()
    if dist.get_rank():
        with refused(differs):
            job.kind.shown(job.ema)
    job.close()


def ranks_that_are_not_at_their_last_update(rank):
    for parts, lead in itertools.product((False, True), (0, 3, 200)):
        job = Job("ModelEmaV3", Net(), name=f"elsewhere-{parts}-{lead}").train(12).leave_ddp(parts)
        job.train(5 if rank else 5 + lead).optimizer.step()
        read_on_rank_1(job, parts)


def rank_0_is_behind(rank):
    for parts in (False, True):
        job = Job("ModelEmaV3", Net(), name=f"behind-{parts}").train(12).leave_ddp(parts)
        if rank:  # Rank 0 goes on only when the read has begun to wait for it.
            barriers, await_step = iter([dist.barrier]), reader.await_step

            def wait(*arguments, barriers=barriers, await_step=await_step):
                next(barriers, int)()
                return await_step(*arguments)

            job.train(5)
            with mock.patch.object(reader, "await_step", wait), refused(parts):
                job.kind.shown(job.ema)
        else:
            dist.barrier()
            job.train(9)
        dist.barrier()
        job.close()


def ranks_that_have_just_averaged_their_weights():
    job = Job("ModelEmaV3", Net(), name="local").train(12).leave_ddp(parts=True).train(3)
    for weight in job.net.parameters():
        dist.all_reduce(weight.data.mul_(0.5))
    job.ema.update(job.net)
    read_on_rank_1(job, differs=True)


def large_models(rank):
    """The ranks part in one large parameter, in the last update before the read."""
    for parts, dtype in itertools.product((False, True), (torch.float32, torch.bfloat16)):
        net = Net()
        net.large = torch.nn.Parameter(torch.full((1001, 1001), 0.1, dtype=dtype))
        net.small = torch.nn.ParameterList(torch.ones(40) for _ in range(40))
        job = Job("ModelEmaV3", net, is_wrapped=False, name=f"large-{parts}-{dtype}").leave_ddp(parts=False).train(12)
        net.large.data[0] = 1 + rank * parts
        job.train(1)
        net.large.data[1] = 0
        read_on_rank_1(job, parts)


def a_frozen_base_is_read_only_if_it_was_written(rank):
    net = Net()
    net.base = torch.nn.Parameter(torch.ones(50, 50), requires_grad=False)
    job = Job("ModelEmaV3", net, name="base", non_blocking=True).train(12)
    with mock.patch.object(torch, "_foreach_norm", wraps=torch._foreach_norm) as norms:
        job.train(2)
    assert norms.call_count == 2 * rank
    assert not any(one is net.base for call in norms.call_args_list for one in call.args[0])
    job.ema.flush()
    net.base.add_(1 + rank)
    read_on_rank_1(job.train(1), differs=True)


def ranks_that_go_back(rank):
    """The steps come again with other weights. If only rank 0 loads, rank 1 counts other steps until it reads."""
    for parts, loaders, count in itertools.product((False, True), (1, 2), (3, 15)):
        job = Job("ModelEMA", Net(), name=f"back-{parts}-{loaders}-{count}").train(6)
        state = copy.deepcopy(job.ema.state_dict())
        job.train(6).ema.flush()
        dist.barrier()
        if rank < loaders:
            job.ema.load_state_dict(state)
        job.train(count).check_readable()
        read_on_rank_1(job.leave_ddp(parts).train(2), parts)


def equal_ranks_that_clip_after_the_update():
    job = Job("ModelEmaV3", Net(), name="clipped").train(12)
    for weight in job.net.parameters():
        job.train(2)
        dist.barrier()
        job.ema.flush()
        weight.data.mul_(0.9)
        job.check_module()
    job.close()


@mock.patch.object(replica_weights, "_WRITER_SECONDS", 3600)
def equal_ranks_with_other_counts(rank):
    job = Job("ModelEmaV3", Net(), name="left-out").train(12)
    job.train(2).leave_ddp(parts=False)
    with mock.patch.object(job, "kind", mock.Mock()) if rank else contextlib.nullcontext():
        job.train(1)  # Rank 1 leaves out this update, and makes the next one before rank 0 does.
    job.train(rank)
    dist.barrier()
    job.train(1 - rank).kind.shown(job.ema)
    job.close()


@mock.patch.object(copies, "_JOIN_SECONDS", 3600)
def a_late_rank_0_is_not_taken_for_one_without_inputs(rank):
    job = Job("ModelEmaV3", Net(), name="late-under-join").train(12)
    job.optimizer.register_step_post_hook(lambda *_: time.sleep(0 if rank else 2))
    with job.model.join():
        job.train(1).check_module()
    job.close()


@mock.patch.object(copies, "_JOIN_SECONDS", 0.5)
def uneven_inputs(rank):
    """Under join() each rank has rank 0's EMA, whichever has more batches."""
    for every, epochs in itertools.product((1, 2), ([(7, 5), (4, 6), (4, 6)], [(4, 6), (4, 4), (6, 4)])):
        job = Job("ModelEmaV3", Net(), name=f"uneven-{every}-{epochs[0][0]}", every=every).train(12)
        for counts in epochs:
            with job.model.join():
                job.train(counts[rank])
            if rank == 0:
                job.ema.flush()
            dist.barrier()
            mine = [one.detach().clone() for one in job.kind.shown(job.ema)]
            for one in mine:
                dist.broadcast(first := one.clone(), 0)
                torch.testing.assert_close(one, first, rtol=0, atol=2e-6)
        job.close()


@mock.patch.object(copies, "_JOIN_SECONDS", 0.5)
def later_reads_do_not_wait_for_the_updates_that_rank_0_has_left_out(rank):
    job = Job("ModelEmaV3", Net(), name="surplus").train(12)
    with job.model.join():
        job.train(3 + 2 * rank)
    job.check_readable()
    with mock.patch.object(copies, "has_uneven_inputs", return_value=False):
        job.train(2).check_readable()
    job.close()


def halve(average, weight, _count):
    return (average + weight) / 2


def ranks_with_a_function_of_their_own():
    job = Job("AveragedModel", Net(), name="unused")
    ours = emad.torch.AveragedModel(job.net, avg_fn=halve, name="function")
    theirs = torch.optim.swa_utils.AveragedModel(job.net, avg_fn=halve)
    for _ in range(6):
        job.train(1)
        ours.update_parameters(job.net)
        theirs.update_parameters(job.net)
    assert all(map(torch.equal, ours.module.parameters(), theirs.module.parameters()))
    job.leave_ddp(parts=True).train(1)
    ours.update_parameters(job.net)
    with refused(True):
        ours(torch.arange(8))
    job.close()
    ours.close()


def equal_ranks_that_write_to_the_average(rank):
    job = Job("ModelEmaV3", Net(), name="written").train(12)
    for turn in range(2):  # The daemon has rank 0's write before rank 1 reads.
        if rank == turn:
            with torch.no_grad():
                job.ema.module.table.weight.mul_(2)
            with job.ema.average_parameters(job.net):
                pass
        dist.barrier()
    job.train(2).check_readable()
    job.close()


@mock.patch.multiple(replica_weights, _FIRST_SECONDS=3600, _LATER_SECONDS=3600)
def only_rank_0_loads(rank):
    job = Job("ModelEMA", Net(), name="saved").train(12)
    state, wanted = copy.deepcopy(job.ema.state_dict()), job.wanted
    job.close()
    job = Job("ModelEMA", job.net, name="loaded")
    job.wanted = wanted
    if rank == 0:
        job.ema.load_state_dict(state)
    dist.barrier()
    job.train(5).check_module()
    job.close()


def an_ensemble(rank):
    job = Job("ModelEmaV3", Net(seed=rank), is_wrapped=False, name="ensemble")
    if rank:
        with pytest.raises(emad.ManifestError, match="the ranks have different weights.*own name="):
            job.train(1)
    else:
        job.train(1)
    job.close()
    job = Job("ModelEmaV3", Net(seed=rank), is_wrapped=False, name=f"ensemble-{rank}")
    job.train(5).check_module()
    job.close()


def an_average_without_its_count():
    wrapped = DistributedDataParallel(net := Net())
    with emad.torch.ModelEMA(wrapped, name="uncounted") as ema:
        average = {key: value * 1.25 for key, value in net.state_dict().items()}
        ema.ema.load_state_dict(average)
        with pytest.raises(emad.ScheduleError, match="no update count.*ema.updates"):
            ema.update(wrapped)
        dist.barrier()
        ema.updates = 100_000
        ema.update(wrapped)
        torch.testing.assert_close(ema.ema.table.weight, average["table.weight"], rtol=1e-3, atol=0)
        dist.barrier()


@pytest.mark.skipif(not dist.is_available(), reason="this PyTorch has no process groups")
@pytest.mark.parametrize("part", ["random", "late", "join", "start", pytest.param("many", marks=pytest.mark.long)])
def test_each_rank_has_its_own_ema_or_an_error(daemon, part):
    from pages import upgrade_step
    from ranks import run_ranks

    assert upgrade_step("If DDP ranks part after") == ["average_parameters()", "name="]  # as in ranks_that_part_later()
    assert upgrade_step("share an EMA but have different weights") == ["name="]  # as in an_ensemble()
    assert upgrade_step("the EMA of its own BatchNorm") == ["average_parameters()"]  # as in check_state()
    run_ranks(daemon, [__file__, part])


if __name__ == "__main__":
    warnings.simplefilter("error", emad.EmadWarning)
    warnings.filterwarnings("ignore", "emad: ignoring")  # The schedule replaces each class's own decay.
    dist.init_process_group("gloo")
    match sys.argv[1]:
        case "random":
            random_scripts(range(12))
        case "many":
            random_scripts(range(12, 72))
        case "late":
            ranks_that_part_later(dist.get_rank())
            ranks_that_are_not_at_their_last_update(dist.get_rank())
            rank_0_is_behind(dist.get_rank())
            ranks_that_have_just_averaged_their_weights()
            large_models(dist.get_rank())
            a_frozen_base_is_read_only_if_it_was_written(dist.get_rank())
            ranks_that_go_back(dist.get_rank())
            equal_ranks_that_clip_after_the_update()
            equal_ranks_with_other_counts(dist.get_rank())
            equal_ranks_that_write_to_the_average(dist.get_rank())
        case "join":
            a_late_rank_0_is_not_taken_for_one_without_inputs(dist.get_rank())
            uneven_inputs(dist.get_rank())
            later_reads_do_not_wait_for_the_updates_that_rank_0_has_left_out(dist.get_rank())
        case "start":
            only_rank_0_loads(dist.get_rank())
            ranks_with_a_function_of_their_own()
            an_ensemble(dist.get_rank())
            an_average_without_its_count()
    dist.destroy_process_group()

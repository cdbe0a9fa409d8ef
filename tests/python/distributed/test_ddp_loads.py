"""Under DistributedDataParallel a rank reads the state that it has loaded, and training continues from rank 0's.

As a program this file is one rank. Barriers fix the order of the ranks' calls, so that nothing depends on speed.
"""

import copy
import itertools
import re
import sys
import time
import warnings
from pathlib import Path
from unittest import mock

import emad.torch
import pytest
import torch
import torch.distributed as dist
from emad._ema.pusher import Pusher
from emad._ema.resume import replicas
from test_ddp_orders import MAKERS, UPDATERS

# "1a" means that rank 1 loads state a. After each load, every rank that has loaded a state reads its EMA.
ORDERS = ["0a 1b 0c 1a", "0a 1a 0b 0c 1b 1c", "1a 1b 0a 0b", "0a 0b 0c 1a", "0a 1a 1b 1c", "1b"]
WAYS = [*MAKERS, "as_yolo", "without_count"]
_numbers = itertools.count()


class Job:
    def __init__(self, way, name, **options):
        self.way, self.kind = way, {"as_yolo": "ModelEMA", "without_count": "ModelEmaV3"}.get(way, way)
        self.net = torch.nn.Linear(4, 4)
        self.model = torch.nn.parallel.DistributedDataParallel(self.net)
        self.ema = MAKERS[self.kind](self.model, name, **options)

    def update(self, value):
        for parameter in self.net.parameters():  # A state of ema_pytorch has brought one rank other weights.
            torch.nn.init.constant_(parameter, value)
        UPDATERS.get(self.kind, lambda ema, model: ema.update(model))(self.ema, self.model)

    def read(self):
        if self.kind == "EMAModel":
            self.ema.copy_to((target := torch.nn.Linear(4, 4)).parameters())
            return target.weight.detach()
        with self.ema.average_parameters(*[] if self.kind in ("EMA", "ExponentialMovingAverage") else [self.model]):
            return self.net.weight.detach().clone()

    def load(self, state):
        if self.way == "as_yolo":
            self.ema.ema.load_state_dict(state["ema"])
            self.ema.updates = state["updates"]
        else:
            self.ema.load_state_dict(dict(state) if self.way == "without_count" else state)

    def close(self):
        dist.barrier()
        self.ema.close()
        dist.barrier()


def started(way, start):
    """Returns a job, and three checkpoints as (state, values)."""
    name = f"net-{next(_numbers)}"
    job, saved = Job(way, name), {}
    for value, key in enumerate("abc"):
        job.update(value)
        saved[key] = copy.deepcopy(job.ema.state_dict()), job.read()
        dist.barrier()
    if start != "training":
        job.close()
        job = Job(way, name if start == "stored" else f"{name}-new")
    return job, saved


def play(way, start, order):
    (job, saved), expected = started(way, start), {}
    for rank, key in order.split():
        expected[int(rank)] = saved[key][1]
        if int(rank) == dist.get_rank():
            job.load(saved[key][0])
        dist.barrier()
        if dist.get_rank() in expected:
            assert torch.equal(job.read(), expected[dist.get_rank()]), (rank, key)
        dist.barrier()
    for value in (8, 16):
        job.update(value)
        both = [None, None]
        dist.all_gather_object(both, (job.read().tolist(), job.ema._engine.updates))
        assert both[0] == both[1]
        if 0 in expected:
            expected[0] = (expected[0] + value) / 2
            torch.testing.assert_close(torch.tensor(both[0][0]), expected[0])
    job.close()


def is_of_rank_0(tensor):
    """Whether a replica's tensor is in a copy that rank 0 shares."""
    shared = re.findall(r"^(\w+)-(\w+) .*memfd:emad-copy", Path("/proc/self/maps").read_text(), re.M)
    return any(int(begin, 16) <= tensor.data_ptr() < int(end, 16) for begin, end in shared)


def share_one_state(way, start):
    """Ranks that load the same state need no copy of it, and go on to read the updates that rank 0 alone makes."""
    job, saved = started(way, start)
    for rank in range(2):
        if rank == dist.get_rank():
            job.load(saved["b"][0])
            job.read()
        dist.barrier()
    if dist.get_rank() == 0:
        job.update(8)
        job.ema.flush()
    elif way == "ModelEMA":
        assert all(map(is_of_rank_0, job.ema._engine.resumer.held.views["ema"].values()))
    dist.barrier()
    torch.testing.assert_close(job.read(), (saved["b"][1] + 8) / 2)
    job.close()


def publish_the_next_state(start, call):
    """In a loop over checkpoints, rank 0 is ahead."""
    job, saved = started("ModelEMA", start)
    for rank, key in ("0a", "1a", "0b"):
        if int(rank) == dist.get_rank():
            job.load(saved[key][0])
            job.ema.flush() if call == "flush" else job.ema.score(accuracy=1)
        dist.barrier()
    assert torch.equal(job.read(), saved["ba"[dist.get_rank()]][1]), (start, call)
    job.close()


def load_after_the_replica_has_updated():
    """EMAModel loads its initial values in its first step. A read between that load and the push waits for the push."""
    job, load, push = Job("EMAModel", "late"), replicas.Leader.load, Pusher.push
    expected = (job.net.weight.detach() + 8) / 2

    def late_load(*args):
        dist.barrier()
        load(*args)

    def late_push(*args, **options):
        dist.barrier()
        time.sleep(1)  # Gives a read that does not wait the time to return the old values.
        return push(*args, **options)

    if dist.get_rank() == 0:
        with mock.patch.object(replicas.Leader, "load", late_load), mock.patch.object(Pusher, "push", late_push):
            job.update(8)
    else:
        job.update(8)
        dist.barrier()
        dist.barrier()
    torch.testing.assert_close(job.ema.state_dict()["shadow_params"][0], expected)
    job.close()


def read_between_a_late_load_and_the_update_of_rank_0(way):
    job, saved = started(way, "training")
    for rank in (1, 0):
        if rank == dist.get_rank():
            job.load(saved["a"][0])
            if rank == 1:
                job.update(8)
        dist.barrier()
    if dist.get_rank() == 0:
        time.sleep(0.5)  # Gives a read that does not wait the time to return the loaded values.
        job.update(8)
    torch.testing.assert_close(job.read(), (saved["a"][1] + 8) / 2)
    job.close()


def roll_back_to_a_state_that_lacks_its_due_step(late_rank, reads_first):
    """The copy of step 8 has a NaN, so the state of update 9 has the values of step 4."""
    job = Job("ModelEMA", f"net-{next(_numbers)}", every=4, timeout=30)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")
        for step in range(1, 15):
            job.update(float("nan") if step == 8 else step)
            if step == 9:
                state, values = copy.deepcopy(job.ema.state_dict()), job.read()
            dist.barrier()
    if dist.get_rank() == late_rank:
        time.sleep(0.2)
    job.load(state)
    if reads_first:
        assert torch.equal(job.read(), values)
    for rank in (1 - late_rank, late_rank):
        if rank == dist.get_rank():
            job.update(10)
        if late_rank == 1:  # A replica's first update after a load may wait for rank 0's.
            dist.barrier()
    assert torch.equal(job.read(), values)
    for step in (11, 12):
        dist.barrier()
        job.update(step)
    torch.testing.assert_close(job.read(), torch.lerp(torch.full_like(values, 12), values, 0.5**8))
    job.close()


def read_after_updates_that_follow_a_load_of_rank_0(way, count, **options):
    """The replica learns of the load only when it reads, and rank 0 is late with the last update."""
    job = Job(way, f"net-{next(_numbers)}", **options)
    for step in range(1, 15):
        job.update(step)
        if step == 8:
            state = copy.deepcopy(job.ema.state_dict())
        dist.barrier()
    if dist.get_rank() == 0:
        job.load(state)
    for number in range(1, count + 1):
        dist.barrier()
        if dist.get_rank() == 0 and number == count:
            time.sleep(0.2)  # Gives a read that does not wait the time to return the old values.
        job.update(100 + number)
    both = [None, None]
    dist.all_gather_object(both, (job.read().tolist(), job.ema._engine.updates))
    assert both[0] == both[1], (way, count, options, both)
    job.close()


def edit_during_training():
    """All ranks set the count, and later the values. Neither may change the rest of the EMA."""
    job = Job("ModelEMA", f"net-{next(_numbers)}", profiles={"last": "constant:decay=0"})
    job.update(2)
    values = job.read()
    dist.barrier()
    job.ema.updates = 7
    assert job.ema.updates == 7 and torch.equal(job.read(), values)
    dist.barrier()
    job.update(4)
    dist.barrier()
    job.ema.ema.load_state_dict({"weight": values, "bias": values[0]})
    with job.ema.average_parameters(job.model, profile="last"):
        assert (job.net.weight == 4).all()
    dist.barrier()
    job.update(8)
    assert job.ema.updates == 9
    torch.testing.assert_close(job.read(), (values + 8) / 2)
    job.close()


def play_rollbacks():
    replicas._LOAD_SECONDS = 600  # A replica that has given up on rank 0's load would go on without it.
    for late_rank, reads_first in itertools.product((0, 1), (False, True)):
        roll_back_to_a_state_that_lacks_its_due_step(late_rank, reads_first)
    for count in (1, 2, 4):
        read_after_updates_that_follow_a_load_of_rank_0("ModelEMA", count, every=4)
    for way, count in itertools.product(WAYS, (1, 2)):
        read_after_updates_that_follow_a_load_of_rank_0(way, count)


def play_loads(way):
    replicas._LOAD_SECONDS = 0
    if way == "EMAModel":
        load_after_the_replica_has_updated()
    for start in ("training", "stored", "new"):
        # Without optimizer=, EMAModel is local until its first step. All ranks load there, in no fixed order.
        is_local = way == "EMAModel" and start != "training"
        replicas._LOAD_SECONDS = 600 if is_local else 0
        for order in ORDERS:
            print(start, order, flush=True)
            play(way, start, order)
        if not is_local:
            share_one_state(way, start)
        if way == "ModelEMA":
            for call in ("flush", "score"):
                publish_the_next_state(start, call)
            for other in WAYS[1:4] + WAYS[-2:]:  # `make check` runs this way alone.
                play(other, start, ORDERS[0])
    if way == "ModelEMA":
        edit_during_training()
        read_between_a_late_load_and_the_update_of_rank_0(way)


@pytest.mark.parametrize(
    "way", [pytest.param(way, marks=[] if way == "ModelEMA" else pytest.mark.long) for way in (*WAYS, "rollbacks")]
)
def test_each_rank_reads_the_state_that_it_has_loaded(own_daemon, way):
    from ranks import need_gloo, run_ranks  # The ranks do not have the tests' helpers.

    if need_gloo.args[0]:
        pytest.skip(need_gloo.kwargs["reason"])
    run_ranks(own_daemon, [__file__, way])


if __name__ == "__main__":
    dist.init_process_group("gloo")
    warnings.simplefilter("ignore", emad.ResumeWarning)
    warnings.simplefilter("error", emad.DaemonWarning)
    if sys.argv[1] == "rollbacks":
        play_rollbacks()
    else:
        play_loads(sys.argv[1])
    dist.destroy_process_group()

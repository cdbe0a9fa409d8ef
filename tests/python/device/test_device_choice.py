"""Nothing local to a rank decides whether the ranks meet for every="auto", and no rank waits in vain there.

As a program this file is one rank. The time limits are lifted, so a rank that waits in vain makes the test time out.
"""

import copy
import sys
from unittest import mock

if __name__ == "__main__":
    sys.path[:0] = sys.argv.pop(1).split(":")

import pytest

torch = pytest.importorskip("torch")

import devices
import emad.torch
import torch.distributed as dist
from conftest import IMPORT_PATH
from devices import DEVICE
from emad._ema import replica_weights, topology
from emad._group import copies
from emad._push import pace
from nodes import running_nodes
from ranks import need_gloo, run_ranks
from torch.nn.parallel import DistributedDataParallel

device = devices.device
PAST = pace.TRIAL_UPDATES + 7
# In its first updates a replica waits for rank 0's checksums, which is in vain where rank 0 updates later or never.
without_checksums = mock.patch.multiple(replica_weights, _FIRST_SECONDS=0, _LATER_SECONDS=0)


@need_gloo
@pytest.mark.parametrize("node_count", [1, pytest.param(2, marks=pytest.mark.long)])
def test_all_ranks_have_one_interval_and_none_waits_in_vain(device, tmp_path, node_count):
    with running_nodes(tmp_path) as nodes:
        run_ranks(None, [__file__, IMPORT_PATH, str(node_count)], nodes=nodes[:node_count])


def copies_need(steps):
    pace.Trial.finding = lambda _: pace.Slowness(0.1, pace.Cost(queue=0.1), 0.5, steps)


def new_ema(model, name, **options):
    return emad.torch.ModelEMA(model, decay=0.999, every="auto", name=name, **options)


def replica(place=DEVICE):
    torch.manual_seed(0)
    return torch.nn.Linear(4, 4).to(place)


def stage(place):
    return torch.nn.ModuleDict({str(dist.get_rank()): replica(place)})


def train(ema, model, steps, is_in_step=True):
    """Returns the interval after each update. The barrier stands for the collectives of the backward pass."""
    intervals = []
    for _ in range(steps):
        if is_in_step:
            dist.barrier()
        ema.update(model)
        intervals.append(ema.every if is_in_step else None)
    return intervals


def check_choice(ema, model, every):
    assert train(ema, model, PAST) == [1] * (pace.TRIAL_UPDATES - 1) + [every] * 8
    ema.state_dict()
    dist.barrier()
    ema.close()


def one_stage_is_on_the_cpu(rank):
    for on_device in 0, 1:
        model = stage(DEVICE if rank == on_device else "cpu")
        check_choice(new_ema(model, f"mixed-{on_device}", group=dist.group.WORLD), model, (4, 5)[on_device])


def the_process_group_is_not_used(_rank):
    with new_ema(model := stage(DEVICE), "store", group=dist.group.WORLD) as ema:
        train(ema, model, 2)
        with mock.patch.object(dist, "all_gather_object", side_effect=AssertionError):
            assert train(ema, model, PAST)[-1] == 5


def the_update_of_the_choice_fails_on_one_rank(rank):
    for failing in 0, 1:
        with new_ema(model := replica(), f"failing-{failing}") as ema:
            train(ema, model, pace.TRIAL_UPDATES - 1)
            with mock.patch.object(ema._engine, "_prepare", return_value=rank != failing):
                assert train(ema, model, 1) == [4]
            dist.barrier()


def the_ema_is_made_from_a_copy_on_the_cpu(_rank):
    check_choice(new_ema(replica("cpu"), "copy"), DistributedDataParallel(replica()), 4)


def only_rank_0_loads(rank):
    with new_ema(model := replica(), "saved") as ema:
        train(ema, model, PAST + 1)
        state = copy.deepcopy(ema.state_dict())
        dist.barrier()
    copies_need(10)
    with new_ema(model, "loaded") as ema:
        if rank == 0:
            ema.load_state_dict(state)
        assert train(ema, model, PAST) == [4] * PAST
        ema.state_dict()
        dist.barrier()


def several_emas_are_updated_in_any_order(rank):
    model = replica()
    emas = [new_ema(model, "slow"), emad.torch.ModelEMA(model, decay=0.99, every="auto", name="fast")]
    for _ in range(PAST):
        for ema in emas[:: -1 if rank else 1]:
            ema.update(model)
    assert [ema.every for ema in emas] == [4, 2]
    dist.barrier()


@without_checksums
def the_numbers_of_updates_differ(rank):
    # Another node's copy of the EMA waits for a rank 0 that is measuring, because it must average the same steps.
    places = [DEVICE, "cpu"] if sys.argv[1] == "1" else ["cpu"]
    for place in places:
        for counts in (PAST, 0), (0, PAST), (PAST, 5), (5, PAST):
            with new_ema(model := replica(place), f"uneven-{place}-{counts[0]}-{counts[1]}") as ema:
                train(ema, model, counts[rank], is_in_step=False)
                dist.barrier()
    if sys.argv[1] == "2":  # On one node the daemon waits for all shards of a step.
        with new_ema(model := stage("cpu"), "uneven-stages", group=dist.group.WORLD) as ema:
            train(ema, model, (5, PAST)[rank], is_in_step=False)
            dist.barrier()


@without_checksums
def rank_0_is_later_than_any_time_limit(rank):
    with new_ema(model := replica(), "late") as ema, mock.patch.object(copies, "_NOTE_SECONDS_MIN", 0):
        for turn in 1, 0:
            train(ema, model, PAST * (rank == turn), is_in_step=False)
            dist.barrier()
        assert train(ema, model, 2) == [4, 4]
        ema.state_dict()
        dist.barrier()
    if sys.argv[1] == "2":
        late = mock.patch.object(topology, "OTHERS_SECONDS", 0)
        with new_ema(model := stage(DEVICE), "late-stage", group=dist.group.WORLD) as ema, late:
            for turn in 1, 0:
                train(ema, model, PAST * (rank == turn), is_in_step=False)
                dist.barrier()
            assert ema.every == 5


@without_checksums
def a_replica_that_is_ahead_reads_the_last_copied_step(rank):
    with new_ema(model := replica(), "ahead") as ema:
        for turn in (1, 0) if sys.argv[1] == "1" else (rank,):
            train(ema, model, PAST * (rank == turn), is_in_step=False)
            dist.barrier()
        ema.state_dict()
        assert ema.every == 4
        dist.barrier()


def the_ema_is_on_rank_0_alone(rank):
    if rank == 0:
        with new_ema(model := replica(), "alone") as ema:
            train(ema, model, PAST, is_in_step=False)
            assert ema.every == 4


if __name__ == "__main__":
    copies._NOTE_SECONDS_MIN = topology.OTHERS_SECONDS = 3600
    replica_weights._FIRST_SECONDS = replica_weights._LATER_SECONDS = 3600
    devices.join_ranks(DEVICE)
    for case in (
        one_stage_is_on_the_cpu,
        the_process_group_is_not_used,
        the_update_of_the_choice_fails_on_one_rank,
        the_ema_is_made_from_a_copy_on_the_cpu,
        only_rank_0_loads,
        several_emas_are_updated_in_any_order,
        the_numbers_of_updates_differ,
        rank_0_is_later_than_any_time_limit,
        a_replica_that_is_ahead_reads_the_last_copied_step,
        the_ema_is_on_rank_0_alone,
    ):
        print(case.__name__, flush=True)
        copies_need(4 + dist.get_rank())
        case(dist.get_rank())
        dist.barrier()

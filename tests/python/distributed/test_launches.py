"""torchrun keeps its store when it restarts the ranks. No rank reads a key that an earlier launch has left there."""

import itertools
import json

import pytest
import torch.distributed
from emad._ranks import rendezvous
from nodes import running_nodes
from ranks import KeptStore, need_gloo, run_ranks


def join(store, launch, rank, world=3, restarts=0, host="a", clock=0):
    """A process starts at 100 times its launch's number, and reaches its first EMA ten seconds later."""
    started = 100 * launch + clock
    return rendezvous._join(store, rank, rendezvous._Process(world, str(restarts), host, started, started + 10 + rank))


def orders(least):
    return [order for count in range(least, 4) for order in itertools.permutations(range(3), count)]


@pytest.mark.parametrize("hosts", ["aaa", "abc"])
def test_ranks_share_a_new_number_whichever_of_them_had_reached_an_ema(hosts):
    for launches in itertools.product(orders(0), orders(0), orders(3)):
        store, used = torch.distributed.HashStore(), set()
        for launch, ranks in enumerate(launches):
            numbers = {join(store, launch, rank, restarts=launch, host=hosts[rank]) for rank in ranks}
            assert len(numbers) <= 1 and not numbers & used, launches
            used |= numbers


@pytest.mark.parametrize("counts", [(0, 0, 0), (0, 1, 0), (1, 0, 0), (2, 1, 0)])
def test_nodes_may_have_counted_different_restarts(counts):
    for before, order in itertools.product(([], [0, 1, 2]), orders(3)):
        store = torch.distributed.HashStore()
        used = {join(store, 0, rank, host=str(rank)) for rank in before}
        numbers = {join(store, 1, rank, restarts=counts[rank], host=str(rank)) for rank in order}
        assert len(numbers) == 1 and not numbers & used


def test_a_rank_of_a_new_node_may_be_the_first():
    store = torch.distributed.HashStore()
    assert [join(store, 0, rank, world=2, host=str(rank)) for rank in (0, 1)] == [0, 0]
    assert [join(store, 1, rank, host=str(rank)) for rank in (2, 0, 1)] == [1, 1, 1]


def test_a_launch_that_a_node_cannot_tell_from_the_last_does_not_spoil_the_next():
    """Under a dynamic rendezvous, node b restarts without counting. It had reached no EMA, and now is the first."""
    store = torch.distributed.HashStore()
    used = {join(store, 0, 0, world=2, host="a")}
    used |= {join(store, 1, 1, world=2, host="b"), join(store, 1, 0, world=2, restarts=1, host="a")}
    numbers = {join(store, 2, 1, world=2, host="b"), join(store, 2, 0, world=2, restarts=2, host="a")}
    assert len(numbers) == 1 and not numbers & used


def test_wrong_clocks_do_not_divide_a_launch():
    for order in orders(3):
        store = torch.distributed.HashStore()
        for launch in range(3):
            numbers = [join(store, launch, rank, restarts=launch, host=str(rank), clock=999 * rank) for rank in order]
            assert numbers == [launch] * 3


PROGRAM = """
import json, os, sys
os.environ.update(json.loads(sys.argv[1]))
import torch
import torch.distributed as dist
import emad.torch

dist.init_process_group("gloo")
rank, creators = dist.get_rank(), json.loads(sys.argv[2])
for options in {}, {"group": dist.group.WORLD}:
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
    if len(creators) == 2 or (rank in creators and not options):
        ema = emad.torch.ModelEMA(model, decay=0.5, name=f"net-{len(options)}", resume="never", **options)
        for _ in range(25):
            ema.update(model)
        ema.state_dict()
    dist.barrier()
os._exit(0)
"""


@need_gloo
@pytest.mark.long
@pytest.mark.parametrize(("node_count", "creators"), [(1, [0, 1]), (2, [0, 1]), (2, [0])])
def test_a_restarted_job_works_with_all_keys_of_the_last_launch_spoiled(tmp_path, node_count, creators):
    kept = KeptStore()
    with running_nodes(tmp_path) as nodes:
        for ranks in creators, [0, 1]:
            for key in (stale := [key for key in kept.store.list_keys() if "emad/" in key and "/launches/" not in key]):
                kept.store.set(key, "neither a number nor JSON")
            arguments = ["-c", PROGRAM, json.dumps(kept.next_launch()), json.dumps(ranks)]
            assert run_ranks(None, arguments, nodes=nodes[:node_count]) == ["", ""]
    assert stale and {kept.store.get(key) for key in stale} == {b"neither a number nor JSON"}

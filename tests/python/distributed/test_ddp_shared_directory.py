"""DDP on nodes that share a state directory stores one set of snapshots and best versions, which every rank reads."""

import os
import re
import time

import emad
import pytest
import torch
import torch.distributed as dist
from conftest import WAIT_SECONDS
from emad._ema import copy_scores
from ranks import need_gloo
from requeued_job import Cluster
from requeued_rank import NAME, Launch

pytestmark = [pytest.mark.long, need_gloo]


def read_all(ema, client):
    def total(view):
        with view:
            assert view.attributes == {}
            return view.step, float(view["up.weight"].sum())

    ema.score(late=1, lower=True)
    views = [client.view(ema.name, best="late"), client.view(ema.name, best="loss")]
    views += [client.view(ema.name, step=8), client.view(f"{ema.name}@8")]
    os.mkdir(directory := f"tune-{dist.get_rank()}")
    options = {"lower": True, "trials": 3, "directory": directory}
    tuned = client.tune(ema.name, lambda weights: float(weights["up.weight"].sum()), **options)
    return [row["step"] for row in client.scores(ema.name)["loss"]["scores"]], list(map(total, views)), tuned.best


@pytest.mark.parametrize("hosts, ranks_per_node", [("abc", 1), ("ab", 2)])
def test_versions_are_stored_once_and_read_by_all_ranks(tmp_path, hosts, ranks_per_node):
    cluster = Cluster(tmp_path, "home")
    options = {"scores": {8: 1, 16: 2, 24: 3}, "options": {"posthoc": 8}, "before_close": read_all}
    results = [one["result"] for one in cluster.launch(Launch(hosts, 0, 32, "ddp", ranks_per_node, **options))]
    assert results == results[:1] * len(results)
    assert results[0][0] == [8, 16, 24] and [step for step, _ in results[0][1]] == [32, 8, 8, 8]
    of_copies = {path.parts[:2] for path in cluster.files() if "+rank" in str(path)}
    assert of_copies == {("checkpoints", f"run%net+rank{node * ranks_per_node}") for node in range(1, len(hosts))}


def score_on_rank_1(ema, client):
    copy_scores._LATE_SECONDS = 0.1
    if dist.get_rank() == 1:
        ema.score(accuracy=1)
    return {name: one["best"]["model"] for name, one in client.scores(ema.name).items()}


@pytest.mark.quick
def test_a_copy_keeps_the_metrics_that_rank_0_lacks(tmp_path):
    reports = Cluster(tmp_path, "home").launch(Launch("ab", 0, 8, "ddp", scores={4: 1}, before_close=score_on_rank_1))
    assert reports[1]["result"] == {"loss": f"{NAME}@4", "accuracy": f"{NAME}+rank1@8"}


def arrive_late(_ema, client):
    """Rank 0 reads a stored run, which releases its name, before the other node creates its EMA."""
    torch.manual_seed(0)
    model = torch.nn.Linear(2, 2)
    with emad.torch.ModelEMA(model, name="late") as ema:
        ema.update(model)
        state = ema.state_dict()
    if dist.get_rank() == 0:
        ema = emad.torch.ModelEMA(model, name="late")
        ema.load_state_dict(state)
        ema.state_dict()
    dist.barrier()
    if dist.get_rank() == 1:
        due = time.monotonic() + WAIT_SECONDS
        while any(row["model"] == "late" and row.get("node") for row in client.list()["models"]):
            assert time.monotonic() < due
            time.sleep(0.1)
        ema = emad.torch.ModelEMA(model, name="late")
        ema.load_state_dict(state)
    dist.barrier()
    ema.update(model)
    return ema.name, ema.updates


def test_rank_0_keeps_the_name_however_late_another_node_arrives(tmp_path):
    reports = Cluster(tmp_path, "home").launch(Launch("ab", 0, 1, "ddp", before_close=arrive_late))
    assert [one["result"] for one in reports] == [("late", 2), ("late+rank1", 2)]


@pytest.mark.parametrize("parallelism, disks", [("ddp", "home"), ("ddp", "local"), ("fsdp", "local")])
def test_the_estimate_of_the_disk_is_for_all_nodes(tmp_path, parallelism, disks):
    cluster, written = Cluster(tmp_path, disks), dict.fromkeys(range(48, 80, 4), (0, 1, 2))
    reports = cluster.launch(Launch("abc", 0, 80, parallelism, written=written, options={"posthoc": 4}))
    number, unit = re.search(r"up to ([\d.]+) (.)iB of disk", "".join(reports[0]["logged"])).groups()
    used = sum((cluster.state / path).stat().st_size for path in cluster.files())
    assert used == pytest.approx(float(number) * 1024 ** (1 + "KM".index(unit)), rel=0.15)

"""A sharded job continues an import, or raises and leaves it. As a program this file is one of two ranks."""

from collections import OrderedDict

import emad
import emad.migrate
import emad.torch
import pytest
import torch
import torch.distributed as dist

COUNT = 5000
# Whether the file, and whether the job, has the network under the prefix "model.".
PREFIXES = {"same": (False, False), "in-job": (False, True), "in-file": (True, False)}


def network(seed, has_prefix=False):
    torch.manual_seed(seed)
    model = torch.nn.Sequential(torch.nn.Linear(4, 6), torch.nn.Linear(6, 2))
    return torch.nn.Sequential(OrderedDict(model=model)) if has_prefix else model


def expected(has_prefix):
    raw = network(2, has_prefix).state_dict()
    return {key: (one + raw[key]) / 2 for key, one in network(1, has_prefix).state_dict().items()}


def be_rank():
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    mesh, options = init_device_mesh("cpu", (2,)), {"schedule": "constant:decay=0.5", "resume": "adapt"}
    for name, (_, has_prefix) in PREFIXES.items():
        model = fully_shard(network(2, has_prefix), mesh=mesh)
        with emad.torch.ModelEMA(model, name=name, **options) as ema:
            ema.update(model)
            assert ema.updates == COUNT + 1
    with pytest.raises(emad.Error, match="does not fit this model"):
        emad.torch.ModelEMA(fully_shard(torch.nn.Linear(8, 8), mesh=mesh), name="other", **options)


@pytest.mark.long
@pytest.mark.skipif(not dist.is_available(), reason="this PyTorch has no process groups")
@pytest.mark.parametrize("node_count", [1, 2])
def test_a_sharded_job_continues_an_import_under_another_prefix(tmp_path, node_count):
    from joined_runs import Cluster  # not in the ranks, which do not have pytest's fixtures
    from ranks import run_ranks

    cluster = Cluster(tmp_path / "nodes", node_count)
    try:
        with emad.Client(cluster.nodes[0].url) as client:
            for name, (has_prefix, _) in {**PREFIXES, "other": (False, False)}.items():
                loaded = emad.migrate.load(network(1, has_prefix).state_dict())
                loaded.updates = COUNT
                emad.migrate.start(client, name, loaded, "ema=constant:decay=0.5")
            run_ranks(cluster.nodes[0], [__file__], nodes=cluster.nodes)
            with client.view("other") as view:
                torch.testing.assert_close(dict(view.state_dict()), dict(network(1).state_dict()))
        with emad.Client([daemon.url for daemon in cluster.nodes]) as client:
            for name, (_, has_prefix) in PREFIXES.items():
                with client.view(name) as view:
                    torch.testing.assert_close(dict(view.state_dict()), expected(has_prefix))
    finally:
        cluster.kill()


if __name__ == "__main__":
    dist.init_process_group("gloo")
    be_rank()
    dist.destroy_process_group()

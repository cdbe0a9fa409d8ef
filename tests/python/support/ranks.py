"""Processes that train together, as torchrun starts them."""

import os
import subprocess

import pytest
import torch
from conftest import PACKAGE, WAIT_SECONDS
from ports import free_port
from warm_python import warm_python

need_gloo = pytest.mark.skipif(
    not torch.distributed.is_available() or not getattr(torch.distributed, "is_gloo_available", lambda: True)(),
    reason="this torch has no gloo",
)


def output_of(process, seconds):
    """Waits as long as it prints something within each `seconds`: on a busy machine many cases may take any time."""
    before = None
    while True:
        try:
            return process.communicate(timeout=seconds)[0]
        except subprocess.TimeoutExpired as late:
            if late.output == before:
                raise
            before = late.output


def all_said(processes, seconds=WAIT_SECONDS):
    """Waits for processes that train together; all must succeed. Returns what each has printed."""
    try:
        said = [output_of(process, seconds) for process in processes]
    finally:
        for process in processes:
            process.kill()
    assert [process.returncode for process in processes] == [0] * len(processes), "\n".join(said)
    return said


def run_ranks(daemon, arguments, world=2, nodes=(), seconds=WAIT_SECONDS):
    """Runs Python with these arguments as `world` ranks. All must succeed. Returns what each has printed.

    nodes: the daemons of several nodes, between which the ranks are divided; EMAD_NODES says where others reach them.
    """
    far_urls = " ".join(node.far_url for node in nodes)
    nodes = nodes or [daemon]
    environment = {
        **os.environ, "EMAD_NODES": far_urls, "PYTHONPATH": str(PACKAGE), "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(free_port()), "WORLD_SIZE": str(world), "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",  # otherwise gloo prints a warning where the host name does not resolve
    }  # fmt: skip
    processes = [
        subprocess.Popen(
            [warm_python(), *arguments],
            env={
                **environment, "RANK": str(rank), "LOCAL_RANK": str(rank % (world // len(nodes))),
                "EMAD_SOCKET": nodes[rank * len(nodes) // world].url,
            },
            stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )
        for rank in range(world)
    ]  # fmt: skip
    return all_said(processes, seconds)


class KeptStore:
    """A store that outlives the ranks, as that of torchrun does."""

    def __init__(self):
        if not hasattr(torch.distributed.Store, "list_keys"):
            pytest.skip("this torch cannot list a store's keys")
        self.store = torch.distributed.TCPStore("127.0.0.1", 0, None, True, wait_for_workers=False)

    def next_launch(self):
        """Returns the environment in which ranks use this store."""
        for key in self.store.list_keys():
            if "emad/" not in key:  # gloo itself would connect to stale addresses
                self.store.delete_key(key)
        return {"TORCHELASTIC_USE_AGENT_STORE": "True", "MASTER_PORT": str(self.store.port)}

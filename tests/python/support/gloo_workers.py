"""Avoids a race between gloo's worker threads, which DTensor.full_tensor() can meet in PyTorch 2.13.

The race aborts the process with "malloc(): unaligned tcache chunk detected", also without emad.
"""

import os

import torch
import torch.distributed as dist

HAS_RACE = torch.__version__.startswith("2.13.")


def use_one_worker():
    """Gives each later gloo group one worker thread. init_process_group() has no option for that."""
    gloo = getattr(dist, "ProcessGroupGloo", None)
    if gloo is None or not HAS_RACE:
        return
    construct = gloo.__init__

    def with_one_worker(self, store, rank, size, options=None, timeout=dist.default_pg_timeout):
        if options is None:
            interface, options = os.environ.get("GLOO_SOCKET_IFNAME"), gloo._Options()
            options._devices = [gloo.create_device(interface=interface) if interface else gloo.create_default_device()]
            options._timeout, options._threads = timeout, 1
        construct(self, store, rank, size, options)

    gloo.__init__ = with_one_worker

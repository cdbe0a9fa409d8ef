"""Runs that are sharded over the daemons of several nodes, pushed without PyTorch."""

import contextlib
import hashlib
import json
import struct
import tempfile
import time
from pathlib import Path

import emad
import numpy as np
from conftest import WAIT_SECONDS, DaemonProcess
from emad._ranks.node_boxes import STEPS, NodeBox, steps_at
from ports import free_port

NAME = "run/net"


def weights_at(step, seed=0):
    chance = np.random.default_rng([seed, step])
    shapes = {"rows": (7, 3), "columns": (2, 5, 3), "one_row": (1, 4), "last": (3,)}
    return {"count": np.array(step), **{name: chance.normal(size=shape).astype("f4") for name, shape in shapes.items()}}


def shard_of(weights, index, count):
    """Uneven and empty boxes, a buffer that all shards have, and a tensor that only the last one has."""
    shard = {"count": weights["count"]}
    for name, axis in (("rows", 0), ("columns", 1), ("one_row", 0)):
        parts = np.array_split(weights[name], count, axis)
        offset = [0] * weights[name].ndim
        offset[axis] = sum(part.shape[axis] for part in parts[:index])
        shard[NodeBox(name, weights[name].shape, tuple(offset), parts[index].shape).name] = parts[index].copy()
    return {**shard, "last": weights["last"]} if index == count - 1 else shard


def tensors_in(path):
    """The dtype, the shape and the bytes of each tensor in a safetensors file."""
    content = Path(path).read_bytes()
    begin = 8 + struct.unpack_from("<Q", content)[0]
    rows = json.loads(content[8:begin])
    rows.pop("__metadata__", None)
    return {
        name: (row["dtype"], row["shape"], content[begin + row["data_offsets"][0] : begin + row["data_offsets"][1]])
        for name, row in rows.items()
    }


def fingerprint(directory):
    """Every name, time and content below a directory."""
    return {
        path: (path.stat().st_mtime_ns, path.is_file() and hashlib.sha256(path.read_bytes()).digest())
        for path in directory.rglob("*")
    }


class Cluster:
    """Daemons whose state directories are DIRECTORY/0, DIRECTORY/1, and so on."""

    def __init__(self, directory, count):
        self.directory, self.nodes, self.clients = directory, [], []
        self._sockets = tempfile.TemporaryDirectory(suffix=directory.name)  # their paths must be short
        for number in range(count):
            (directory / str(number)).mkdir(parents=True)
            runtime, url = Path(self._sockets.name, str(number)), f"tcp://127.0.0.1:{free_port()}"
            runtime.mkdir()
            self.nodes.append(DaemonProcess(runtime, f"[network]\nlisten={url}\nanonymous=read\n"))
            self.nodes[-1].far_url = url
        self.urls = ",".join(node.url for node in self.nodes)
        self.start()

    def start(self):
        for number, node in enumerate(self.nodes):
            node.start(self.directory / str(number))
        self.clients = [emad.Client(node.url, WAIT_SECONDS) for node in self.nodes]

    def stop(self):
        for client, node in zip(self.clients, self.nodes):
            client.close()
            node.stop()

    def kill(self):
        for client, node in zip(self.clients, self.nodes):
            client.close()
            node.kill()
        self._sockets.cleanup()

    def wait_for_disk(self):
        """A daemon skips a snapshot if the one before is still being written."""
        due = time.monotonic() + WAIT_SECONDS
        while any(client.show(NAME).get("snapshot_pending") for client in self.clients):
            assert time.monotonic() < due
            time.sleep(0.01)

    def train(
        self, steps, profiles=None, *, run="run", launch="launch", seed=0, shard_count=None, is_marked=True,
        scores=None, scorers=None, skipped=None, spoiled=None, is_closed=True,
    ):  # fmt: skip
        """Starts a new run, and ends with all of it on disk.

        scores: losses by step. scorers, skipped, spoiled: by step, the only node that gets the score, gets no push,
        or gets a NaN.
        """
        count = shard_count or len(self.nodes)
        is_marked = is_marked and len(self.nodes) > 1

        def tensors_at(step, node):
            shard = shard_of(weights_at(step, seed), node % count, count)
            if (spoiled or {}).get(step) == node:
                shard["last"][0] = np.nan
            return {**shard, STEPS: np.array(steps_at(step))} if is_marked else shard

        def register(node):
            rows = next(name for name in tensors_at(0, node) if name.startswith("rows"))
            attributes = {"emad.tied": {rows.replace("rows", "tied"): rows}}
            if is_marked:
                newer = {"launch": launch, "shard": node % count, "shards": count} if launch else {}
                attributes["emad.nodes"] = {"id": run, "node": node, "nodes": len(self.nodes), **newer}
            return self.clients[node].trainer(
                NAME, tensors_at(0, node), profiles=profiles or {"ema": "constant:decay=0.5"}, attributes=attributes,
                resume="never", guards="nonfinite=skip-tensor",
            )  # fmt: skip

        with contextlib.ExitStack() as stack:
            trainers = [stack.enter_context(register(node)) for node in range(len(self.nodes))]
            for step in range(1, steps + 1):
                for node, trainer in enumerate(trainers):
                    if (skipped or {}).get(step) != node:
                        trainer.push(step, tensors_at(step, node), wait=True)
                        self.clients[node].checkpoint(NAME)
                self.wait_for_disk()
                if step in (scores or {}):
                    url = self.nodes[scorers[step]].url if scorers else self.urls
                    with emad.Client(url, WAIT_SECONDS) as client, client.view(NAME) as view:
                        view.score(loss=scores[step], lower=True)
            if not is_closed:
                self.open_trainers = stack.pop_all()
        for client in self.clients:
            client.checkpoint(NAME)

"""A cluster on which a job is launched again and again. Each host starts its own daemon, which dies with the launch."""

import contextlib
import json
import multiprocessing.connection
import os
import shutil
import signal
import subprocess
from pathlib import Path
from unittest import mock

import pytest
import requeued_rank
from conftest import BUILD, IMPORT_PATH, WAIT_SECONDS, wait_gone
from requeued_rank import NAME
from test_own_daemon import sockets_of


class Cluster:
    """`disks` says where the nodes' state directories are.

    "home": one for all nodes. "shared": one for each place in the job. "local": one for each host. "empty": a new one
    for each node of each launch. All that still exist are in `self.state`.
    """

    def __init__(self, directory, disks):
        if os.path.exists("/run/emad/emad.sock"):
            pytest.skip("this host has a system daemon")
        self.directory, self.disks, self.state, self.job = directory, disks, directory / "state", 0
        self.state.mkdir(parents=True)
        foreign = ("EMAD_SOCKET", "EMAD_STATE", "XDG_", "SLURM_")
        self.environment = {key: value for key, value in os.environ.items() if not key.startswith(foreign)}
        self.environment |= {"HOME": str(directory), "GLOO_SOCKET_IFNAME": "lo"}

    def state_of(self, host, node):
        """Each host has a path of its own to the disks, so that it does not find the other hosts' daemons."""
        mount = self.directory / f"host-{host}"
        if not mount.is_symlink():
            mount.symlink_to("state")
        return mount / {"home": "", "local": host}.get(self.disks, str(node))

    def launch(self, launch):
        """Runs the ranks, and then kills them and their daemons. Returns the report of each."""
        self.job += 1
        if self.disks == "empty":
            shutil.rmtree(self.state)
            self.state.mkdir()
        context = multiprocessing.get_context("forkserver")
        context.set_forkserver_preload(["requeued_rank"])
        world, processes, pipes, reports = len(launch.hosts) * launch.ranks_per_node, [], [], {}
        try:
            for rank in range(world):
                node, local = divmod(rank, launch.ranks_per_node)
                variables = {
                    "RANK": rank, "WORLD_SIZE": world, "LOCAL_RANK": local, "LOCAL_WORLD_SIZE": launch.ranks_per_node,
                    "SLURM_JOB_ID": self.job, "EMAD_STATE_DIR": self.state_of(launch.hosts[node], node),
                }  # fmt: skip
                environment = self.environment | {key: str(value) for key, value in variables.items()}
                ours, theirs = context.Pipe()
                arguments = theirs, launch, rank, environment, self.directory
                processes.append(context.Process(target=requeued_rank.run, args=arguments))
                with mock.patch.dict(os.environ, PYTHONPATH=IMPORT_PATH), theirs:
                    processes[-1].start()
                pipes.append(ours)
            while waiting := [pipe for pipe in pipes if pipe not in reports]:
                ready = multiprocessing.connection.wait(waiting, WAIT_SECONDS)
                assert ready, "the job hangs"
                reports[ready[0]] = report = ready[0].recv()
                assert "error" not in report, "\n".join([report["error"], *report["warned"]])
        finally:
            self._kill(launch, processes)
        return [reports[pipe] for pipe in pipes]

    def _kill(self, launch, processes):
        """The ranks are stopped first: a daemon that sees them die writes a checkpoint, and they would restart it."""
        for process in processes:
            with contextlib.suppress(OSError):
                os.kill(process.pid, signal.SIGSTOP)
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if f"HOME={self.directory}".encode() in (process / "environ").read_bytes().split(b"\0"):
                    os.kill(int(process.name), signal.SIGKILL)
                    wait_gone(int(process.name))
        for process in processes:
            process.kill()
            process.join()
        for node, host in enumerate(launch.hosts):
            for state in self.state_of(host, node), self.state_of(host, node) / f"node-{node}":
                shutil.rmtree(sockets_of(str(state)), ignore_errors=True)
        if launch.stalled:
            shutil.rmtree(self.directory / ".config", ignore_errors=True)
        for claim in list(self.state.glob("**/claims/*/*")):  # The next launch would wait for these to expire.
            claim.unlink()

    def emactl(self, *arguments):
        """Runs a command on the login node."""
        words, environment = [BUILD / "emactl", *arguments], self.environment | {"EMAD_STATE_DIR": str(self.state)}
        return subprocess.run(words, env=environment, capture_output=True, text=True, check=False)

    def log_out(self, state=None):
        """Stops the daemons of the login node, or of the host whose path to the disks is `state`."""
        for one in map(str, [state or self.state, *(state or self.state).glob("node-*")]):
            subprocess.run([BUILD / "emactl", "-q", "stop"], env=self.environment | {"EMAD_STATE_DIR": one}, check=True)
            shutil.rmtree(sockets_of(one), ignore_errors=True)

    def read(self, command, *arguments):
        """Returns the JSON and the warnings of `emactl COMMAND NAME`, which needs --from unless the home is shared."""
        done = self.emactl(
            command, NAME, *([] if self.disks == "home" else ["--from", self.state]), "--json", *arguments
        )
        self.log_out()
        assert done.returncode == 0, done.stderr
        return json.loads(done.stdout), done.stderr

    def files(self):
        return sorted(path.relative_to(self.state) for path in self.state.glob("**/*.safetensors"))

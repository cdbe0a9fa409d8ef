"""The daemons of several nodes."""

import contextlib
from typing import NamedTuple

from conftest import DaemonProcess
from ports import free_port


class Host(NamedTuple):
    namespace: str
    """Of its network; "": that of the tests."""
    address: str


HERE = Host("", "127.0.0.1")


@contextlib.contextmanager
def running_nodes(directory, hosts=(HERE, HERE), keeps_memory=False, more_settings=""):
    """Each is a host of its own: its ranks share memory with it, and everybody reads it at .far_url.

    keeps_memory: what a daemon has lives on when it is killed.
    """
    nodes = []
    tokens = directory / "tokens"  # without them a daemon lets nobody in from other hosts
    tokens.write_text(f"trainer {'t' * 32} push\n")
    tokens.chmod(0o600)
    try:
        for node, host in enumerate(hosts):
            port = free_port()
            (directory / str(node)).mkdir()
            settings = (
                f"[network]\nlisten=tcp://{host.address}:{port}\nanonymous=read\ntoken-file={tokens}\n{more_settings}"
            )
            if keeps_memory:
                (directory / str(node) / "segments").mkdir()
                settings += f"[daemon]\nsegments-dir={directory}/{node}/segments\n"
            daemon = DaemonProcess(directory / str(node), settings)
            daemon.host, daemon.far_url = host, f"tcp://{host.address}:{port}"
            daemon.start(under=["ip", "netns", "exec", host.namespace] if host.namespace else [])
            nodes.append(daemon)
        yield nodes
    finally:
        for daemon in nodes:
            daemon.kill()

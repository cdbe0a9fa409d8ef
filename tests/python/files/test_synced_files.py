"""After a power cut an output is whole or missing, and once its command has succeeded it is whole.

The order of the system calls shows that: the data is synced before the rename, and the directory after it.
"""

import os
import re
import subprocess
import sys

import pytest
from conftest import IMPORT_PATH, WAIT_SECONDS, strace_works
from test_hugging_face import Folder

pytestmark = pytest.mark.skipif(not strace_works(), reason="strace cannot trace here")

CALLS = "/^(openat|mkdir(at)?|p?writev?(64|2)?|copy_file_range|sendfile|ftruncate|f(data)?sync|rename(at2?)?)$"
COMMANDS = {
    "export": ["export", "NAME", "-o", "out"],
    "export like": ["export", "NAME", "--like", "like", "-o", "out"],
    "merge": ["merge", "1.safetensors", "2.safetensors", "-o", "out"],
    "merge directories": ["merge", "like", "like2", "-o", "out"],
    "posthoc": ["posthoc", "--files", "1.safetensors", "2.safetensors", "--std", "0.1", "-o", "out"],
    "get": ["get", "NAME", "model.norm.weight", "--npy", "-o", "out"],
}
PYTHON = """
import emad, emad.migrate, emad.torch, torch

model = torch.nn.Linear(2, 2)
model.register_buffer("mask", torch.full((2,), torch.nan))  # The daemon lacks it, so save() completes the export.
with emad.torch.ModelEMA(model) as ema, emad.Client() as client:
    ema.update(model)
    ema.save("saved.safetensors")
    client.export(ema.name, None, "exported.pt")
    emad.merge(["exported.pt", "exported.pt"], "merged.safetensors")
    emad.migrate.save(model.state_dict(), "safetensors", "migrated.safetensors")
"""


def calls_of(command, directory, url):
    """Runs a command. Yields each call that succeeded, with the paths of its descriptors, or of its names if any."""
    strace = "strace", "-f", "--seccomp-bpf", "-qq", "-z", "-y", "-xx", "-s0", "-o", "trace", "-e", f"trace={CALLS}"
    environment = {**os.environ, "EMAD_SOCKET": url, "PYTHONPATH": IMPORT_PATH, "PYTHONDONTWRITEBYTECODE": "1"}
    subprocess.run([*strace, *command], cwd=directory, env=environment, check=True, timeout=WAIT_SECONDS)
    for call, arguments in re.findall(r"^\d+ +(\w+)\((.*)\) += ", (directory / "trace").read_text(), re.M):
        arguments = arguments.replace("\\x", "")
        named = re.findall(r'(?:<(\w+)>, )?"(\w+)"', arguments) or re.findall(r"<(\w+)>()", arguments)
        paths = [directory.joinpath(*(os.fsdecode(bytes.fromhex(part)) for part in parts)) for parts in named]
        if any(path.is_relative_to(directory) for path in paths) and (call != "openat" or "O_CREAT" in arguments):
            yield call, paths


def durable_outputs(command, directory, url):
    """The names in `directory` that the command has given to synced data, and has then synced too."""
    directory, unsynced, renamed, durable = directory.resolve(), set(), set(), set()
    for call, paths in calls_of(command, directory, url):
        if "sync" in call:
            unsynced.discard(paths[0])
            durable |= {path.name for path in renamed if path.parent == paths[0] == directory}
        elif call.startswith("rename"):
            assert not [path for path in unsynced if path.is_relative_to(paths[0])], paths
            renamed.add(paths[1])
            unsynced.add(paths[1].parent)
        elif call.startswith(("openat", "mkdir")):
            unsynced |= {paths[0].parent, paths[0]}
        else:
            unsynced.add(paths[-1 if call == "copy_file_range" else 0])
    return durable


@pytest.mark.parametrize("command", COMMANDS.values(), ids=COMMANDS)
def test_emactl_syncs_an_output_before_it_names_it(client, daemon, emactl, name, tmp_path, command):
    state = Folder(tmp_path / "like").state()
    Folder(tmp_path / "like2")
    with client.trainer(name, state, profiles={"ema": "power:std=0.1"}) as trainer:
        for step in 1, 2:
            trainer.push(step, state, wait=True)
            client.export(name, None, tmp_path / f"{step}.safetensors")
    words = [name if word == "NAME" else word for word in command]
    assert durable_outputs([emactl, "--timeout", str(WAIT_SECONDS), *words], tmp_path, daemon.url) == {"out"}


def test_python_syncs_an_output_before_it_names_it(daemon, tmp_path):
    outputs = {"saved.safetensors", "exported.pt", "merged.safetensors", "migrated.safetensors"}
    assert not outputs - durable_outputs([sys.executable, "-c", PYTHON], tmp_path, daemon.url)

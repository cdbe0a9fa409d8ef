"""What the jobs of both stacks share: starts that can be killed, an EMA in the process, and a reader."""

import math
import os
import signal
import subprocess
import sys
import traceback
import warnings
from pathlib import Path

import safetensors.torch
import torch
import torch.distributed as dist

sys.path.append(str(Path(__file__).parents[1] / "support"))
from pages import examples

DECAY, TAU = 0.9, 3
SAVED, KILLED, LAST = 4, 6, 8


def from_guide(heading):
    """The Python example of a section of the guide, with a decay that suits a few steps."""
    ((_, text),) = examples("client/docs/torchtitan-megatron.md", heading)
    return text.replace("decay=0.999, tau=1000", f"decay={DECAY}, tau={TAU}").replace('"run42/net"', "NAME")


class InProcess:
    """YOLO's EMA, in float32."""

    def __init__(self, tensors):
        self.values, self.updates = {key: value.detach().float().clone() for key, value in tensors.items()}, 0

    def update(self, tensors):
        self.updates += 1
        decay = DECAY * (1 - math.exp(-self.updates / TAU))
        for key, value in self.values.items():
            value.mul_(decay).add_(tensors[key].detach().float() * (1 - decay))


def assert_same(found, expected):
    torch.testing.assert_close(dict(found), dict(expected), rtol=0, atol=0)


def start(job, folder, is_killed=False):
    """Runs one start of a job in a child of each rank, so that the stack is imported only once."""
    child = os.fork()
    if not child:
        try:
            import emad

            warnings.simplefilter("error", emad.EmadWarning)
            warnings.simplefilter("ignore", emad.PerformanceWarning)
            rank, world = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
            dist.init_process_group("gloo", f"file://{folder}/{job.__name__}.store", rank=rank, world_size=world)
            job()
            dist.barrier()
            print(f"{folder.name}: {job.__name__} has ended", flush=True)
        except BaseException:  # noqa: BLE001  # the child must not return into its parent's code
            traceback.print_exc()
            os._exit(1)
        os._exit(0)
    status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    assert status == (-signal.SIGKILL if is_killed else 0), f"{folder.name}: {job.__name__} has ended with {status}"


def die():
    dist.barrier()
    os.kill(os.getpid(), signal.SIGKILL)


READER = """
import os, sys, emad, safetensors.torch
name, step, path = sys.argv[1:]
nodes = os.environ["EMAD_NODES"].split()
with emad.Client(nodes or None, timeout=240) as client:
    assert client.export(name, None, path, min_step=int(step)).step == int(step)
    if nodes:
        exported = safetensors.torch.load_file(path)
        with client.view(name) as view:
            assert set(view) == set(exported) and all(view.tensor(key).equal(exported[key]) for key in view)
"""


def check_reader(ema, folder, expected):
    """On all ranks: another process gets these tensors while the job waits. expected: returns them, on rank 0."""
    ema.flush()
    dist.barrier()
    if dist.get_rank() == 0:
        path = folder / "read.safetensors"
        subprocess.run([sys.executable, "-c", READER, ema.name, str(ema.updates), path], check=True)
        assert_same(safetensors.torch.load_file(path), expected())
    dist.barrier()


def score(ema):
    """The run must keep a score from before its checkpoint, and lose one from after it."""
    if ema.updates in (SAVED - 1, SAVED + 1):
        ema.score(loss=1 / ema.updates)
        dist.barrier()


def check_scores(name):
    import emad

    with emad.Client(timeout=240) as client:
        assert [row["step"] for row in client.scores(name)["loss"]["scores"]] == [SAVED - 1]
        assert [row["kind"] for row in client.history(name)["archived"]] == ["abandoned"]

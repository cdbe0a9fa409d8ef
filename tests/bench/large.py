"""
Takes a model of a given size through a day with default settings, and prints each time beside its baseline, and the peak of memory.

    large.py MILLIONS [--dtype float32] [--tune MILLIONS] [--dir DIR]

The day: construct, train, checkpoint, score from another process, kill the daemon, read the best version, resume,
export, merge, join the shards of four nodes, tune. A training step changes the weights and then sleeps, as a CPU does
beside a GPU. Checkpoints are written on request, not by the clock. The exit status is 1 if a phase has failed.
"""

import argparse
import contextlib
import math
import mmap
import os
import re
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import emad.torch
import numpy
import safetensors.torch
import torch
from rows_memory import shared_bytes
from stand import BUILD, Daemon, processor_name

NAME = "large"
LAYER = 1000 * 1000
STEP_SHARE = 4  # a step takes so many times as long as its update
SHARDS = 4  # files of a checkpoint that is merged
MERGES = 7  # one takes under a second, and varies by a factor of two
NODES = 4  # whose state directories are joined
JOINS = 3
EVERY = 3  # steps between two evaluations
POSTHOC_BYTES = 56  # for each parameter: the daemon, the model, and a candidate
COOLING_SECONDS = 5  # a virtual machine gives free memory to its host, and is several times faster at touching what was freed just now
EVALUATOR = f"""
import emad, sys
for view in emad.Client().watch({NAME!r}, every={EVERY}, score=True):
    view.score(sum=-sum(float(view[name].sum()) for name in view), lower=True)
    break
"""


def timed(work: Callable[[], object]) -> float:
    begun = time.monotonic()
    work()
    return time.monotonic() - begun


def touch_seconds(byte_count: int, thread_count: int) -> float:
    """How long so many threads need to touch that much fresh memory."""
    with mmap.mmap(-1, byte_count, mmap.MAP_PRIVATE) as memory, ThreadPoolExecutor(thread_count) as threads:
        parts = numpy.array_split(numpy.frombuffer(memory, numpy.uint8)[:: mmap.PAGESIZE], thread_count)
        seconds = timed(lambda: list(threads.map(lambda part: part.fill(1), parts)))
        parts.clear()
    return seconds


def uncache(path: Path) -> None:
    """Drops a file from the page cache, as after a reboot."""
    with path.open("rb") as file:
        os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def read_seconds(path: Path) -> float:
    uncache(path)
    buffer = bytearray(4 << 20)
    with path.open("rb", buffering=0) as file:
        return timed(lambda: all(iter(lambda: file.readinto(buffer), 0)))


def write_seconds(path: Path, byte_count: int) -> float:
    """How long a new file of that size takes until it is on disk."""
    buffer = os.urandom(4 << 20)
    begun = time.monotonic()
    with path.open("wb", buffering=0) as file:
        for _ in range(0, byte_count, len(buffer)):
            file.write(buffer)
        os.fsync(file.fileno())
    seconds = time.monotonic() - begun
    path.unlink()
    return seconds


def copy_seconds(source: Path, target: Path) -> tuple[float, float]:
    """How long cp takes until it returns, and until its copy is on disk as an export is."""
    uncache(source)
    copying = timed(lambda: subprocess.run(["cp", "--reflink=never", source, target], check=True))
    syncing = timed(lambda: subprocess.run(["sync", target], check=True))
    target.unlink()
    uncache(source)
    return copying, copying + syncing


class Day:
    """A daemon, a training, and a thread that samples the daemon's memory."""

    def __init__(self, daemon: Daemon, millions: int, dtype: torch.dtype):
        self.daemon = daemon
        self.count = millions * LAYER
        self.model = torch.nn.ParameterList(
            torch.nn.Parameter(torch.full((LAYER,), 0.5, dtype=dtype)) for _ in range(millions)
        )
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1)
        self.step_seconds = 0.0
        self.touch_seconds = 0.0  # for as much memory as the daemon allocates at first
        self._peak = 0
        self._slowest = 0.0
        os.environ["EMAD_SOCKET"] = daemon.url

    @contextlib.contextmanager
    def sampling(self) -> Iterator[None]:
        is_over = threading.Event()

        def sample() -> None:
            while not is_over.wait(0.01):
                self._sample()

        thread = threading.Thread(target=sample)
        thread.start()
        try:
            yield
        finally:
            is_over.set()
            thread.join()

    def _sample(self) -> None:
        with contextlib.suppress(OSError):  # the daemon is being killed
            self._peak = max(self._peak, shared_bytes(self.daemon))

    def row(self, phase: str, seconds: float, baseline: str = "", baseline_seconds: float = 0.0) -> None:
        self._sample()
        against = f"{baseline:<24}{baseline_seconds:8.2f} s{seconds / baseline_seconds:7.2f}" if baseline else " " * 41
        print(
            f"{phase:<40}{seconds:8.2f} s{seconds / self.count * 1e9:8.2f}  {against}{self._peak / self.count:7.1f}",
            flush=True,
        )
        self._peak = 0

    def stall_row(self, phase: str) -> None:
        self.row(f"  slowest step {phase}", self._slowest, "step", self.step_seconds)
        self._slowest = 0.0

    def construct(self, **options: int) -> None:
        self.ema = emad.torch.ModelEMA(self.model, optimizer=self.optimizer, name=NAME, **options)

    def step(self) -> None:
        begun = time.monotonic()
        self.optimizer.step()
        with torch.no_grad():
            for weight in self.model:
                weight[:1024].add_(torch.rand(1024, dtype=weight.dtype))
        self.ema.update(self.model)
        time.sleep(max(0.0, begun + self.step_seconds - time.monotonic()))
        self._slowest = max(self._slowest, time.monotonic() - begun)

    def update(self) -> None:
        """A step without its sleep, until it is averaged."""
        seconds, self.step_seconds = self.step_seconds, 0.0
        self.step()
        self.ema.flush()
        self.step_seconds, self._slowest = seconds, 0.0

    def beside(self, *command: object) -> float:
        """Trains while a command runs. Returns how long that took."""
        with ThreadPoolExecutor(1) as thread:
            seconds = thread.submit(timed, lambda: self.run(*command))
            while not seconds.done():
                self.step()
        return seconds.result()

    def run(self, *command: object) -> None:
        done = subprocess.run(
            list(map(str, command)), cwd=self.daemon.folder, capture_output=True, text=True, check=False
        )
        if done.returncode:
            sys.exit(
                f"{command} has failed with status {done.returncode}:\n{done.stdout}{done.stderr}{self.daemon.log()}"
            )

    def file_of(self, model: str) -> Path:
        """Of the model's newest checkpoint."""
        return max((self.daemon.folder / "state/checkpoints" / model).glob("[0-9]*/ema.safetensors"))


def train(day: Day) -> None:
    emactl, folder = BUILD / "emactl", day.daemon.folder
    workers = int(re.search(r"(\d+) workers?", day.daemon.log())[1])
    time.sleep(COOLING_SECONDS)
    day.touch_seconds = touch_seconds(day.count * (8 + day.model[0].element_size()), workers)
    time.sleep(COOLING_SECONDS)
    day.row("construct", timed(day.construct), f"touch, {workers} threads", day.touch_seconds)
    day.row("first update", timed(day.update))
    update = min(timed(day.update) for _ in range(3))
    day.row("update", update)
    day.step_seconds = max(0.1, STEP_SHARE * update)

    write = write_seconds(folder / "baseline", 4 * day.count)
    day.row("first checkpoint, while training", day.beside(emactl, "checkpoint", NAME), "write", write)
    day.stall_row("meanwhile")
    command = "cksum {file} >/dev/null; echo accuracy: {step}"
    last = (day.ema.updates // EVERY + 2) * EVERY
    day.row(
        "emactl watch --score",
        day.beside(emactl, "watch", NAME, "-e", EVERY, "-u", last, "--score", "accuracy=max", "-x", command),
    )
    day.stall_row("meanwhile")
    for file in folder.glob("*.safetensors"):
        file.unlink()
    day.row("watch(score=True), one version", day.beside(sys.executable, "-c", EVALUATOR))
    day.stall_row("meanwhile")
    day.row(
        "export --best, while training",
        day.beside(emactl, "export", NAME, "--best", "accuracy", "-o", "best.safetensors"),
    )
    day.stall_row("meanwhile")
    (folder / "best.safetensors").unlink()
    day.ema.flush()
    day.row("last checkpoint", timed(lambda: day.run(emactl, "checkpoint", NAME)), "write", write)


def export_best(day: Day, source: Path, directory: Path) -> tuple[float, float, float]:
    """The times of an export and of copy_seconds. A new daemon has to verify the file, and nothing of it is cached."""
    day.daemon.die()
    day.daemon.come_back()
    target = directory / "best.safetensors"
    plain, synced = copy_seconds(source, target)
    seconds = timed(lambda: day.run(BUILD / "emactl", "export", NAME, "--best", "accuracy", "-o", target))
    target.unlink()
    return seconds, plain, synced


def recover(day: Day) -> None:
    emactl, folder, updates = BUILD / "emactl", day.daemon.folder, day.ema.updates
    best = day.file_of(day.daemon.client.scores(NAME)["accuracy"]["best"]["model"])
    day.ema.close()
    day.daemon.die()
    day.row("kill -9 and start", timed(day.daemon.come_back))

    seconds, plain, synced = export_best(day, best, folder)
    day.row("export --best", seconds, "cp and sync", synced)
    day.row("  the same export", seconds, "cp, not yet on disk", plain)
    # An export always waits for the disk, and cp never does. In memory neither has to.
    if shutil.disk_usage("/dev/shm").free > 2 * best.stat().st_size:
        with tempfile.TemporaryDirectory(dir="/dev/shm") as memory:
            seconds, plain, _ = export_best(day, best, Path(memory))
        day.row("export --best to /dev/shm", seconds, "cp", plain)

    read = read_seconds(day.file_of(NAME))
    uncache(day.file_of(NAME))
    day.row(
        "resume, and first update",
        timed(lambda: (day.construct(), day.update())),
        "touch and read",
        day.touch_seconds + read,
    )
    if day.ema.updates != updates + 1:
        sys.exit(f"the run has not resumed: {day.ema.updates} updates after {updates}\n{day.daemon.log()}")
    write = write_seconds(folder / "baseline", 4 * day.count)
    day.row("export", timed(lambda: day.run(emactl, "export", NAME, "-o", "last.safetensors")), "write", write)
    day.ema.close()


def tune(day: Day) -> None:
    day.construct(posthoc=2)
    for _ in range(8):
        day.update()
        while (
            sum(day.daemon.counters()[f"snapshots_{end}"] for end in ("written", "skipped", "failed"))
            < day.ema.updates // 2 * 2
        ):
            time.sleep(0.02)
    day.ema.close()
    read = sum(read_seconds(file) for file in (day.daemon.folder / "state/snapshots").rglob("*.safetensors"))
    command = (BUILD / "emactl", "tune", NAME, "--trials", 3, "--score", "value=max", "-x", "echo value: {std}")
    day.row(
        f"tune at {day.count // LAYER} M, 3 trials",
        timed(lambda: day.run(*command)),
        "3 reads of the snapshots",
        3 * read,
    )


def merge_row(day: Day, kind: str, inputs: list[Path], files: list[Path], output: Path) -> None:
    """Merges three checkpoints, none of them cached, and removes them."""
    os.sync()
    rounds = []
    for _ in range(MERGES):
        baseline = sum(map(read_seconds, files))
        baseline += write_seconds(day.daemon.folder / "baseline", day.count * day.model[0].element_size())
        for file in files:
            uncache(file)
        rounds.append((timed(lambda: day.run(BUILD / "emactl", "merge", *inputs, "-o", output)), baseline))
        (shutil.rmtree if output.is_dir() else os.remove)(output)
    seconds, baseline = sorted(rounds, key=lambda times: times[0] / times[1])[MERGES // 2]
    day.row(f"merge 3 {kind}, median of {MERGES}", seconds, "read 3, write 1", baseline)
    for file in files:
        file.unlink()


def merge(day: Day) -> None:
    """Checkpoints in the layout of a language model's, and as files of torch.save."""
    tensors = {f"layers.{number}.weight": weight.detach() for number, weight in enumerate(day.model)}
    folders = [day.daemon.folder / f"checkpoint-{step}" for step in (500, 1000, 1500)]
    for folder in folders:
        folder.mkdir()
        for shard in range(SHARDS):
            own = dict(list(tensors.items())[shard::SHARDS])
            safetensors.torch.save_file(own, folder / f"model-{shard + 1:05}-of-{SHARDS:05}.safetensors")
    files = [file for folder in folders for file in folder.iterdir()]
    merge_row(day, "directories", folders, files, day.daemon.folder / "merged")
    files = [folder.with_suffix(".pt") for folder in folders]
    os.environ["EMAD_PYTHON"] = sys.executable
    # Eight layers make one matrix, because a transposed matrix is the harder to read the larger it is.
    layers = [weight.view(-1, math.isqrt(LAYER)) for weight in tensors.values()]
    for kind, output in ((".pt files", "merged.pt"), ("transposed .pt files", "merged.safetensors")):
        if kind.startswith("transposed"):
            tensors = {f"layers.{at}.weight": torch.cat(layers[at : at + 8]).T for at in range(0, len(layers), 8)}
        for file in files:
            torch.save({"model": tensors}, file)
        merge_row(day, kind, files, files, day.daemon.folder / output)


def store_shard(daemon: Daemon, node: int, layer_count: int) -> None:
    """Leaves one node's checkpoint. It has rows of most layers, and columns of every fourth."""
    side = math.isqrt(LAYER)
    part, tensors = f"{node * side // NODES}:{(node + 1) * side // NODES}", {}
    values = numpy.full((side // NODES, side), node, "f4")
    for layer in range(layer_count):
        if layer % 4:
            tensors[f"layers.{layer}.weight[{part},0:{side} of {side},{side}]"] = values
        else:
            tensors[f"layers.{layer}.weight[0:{side},{part} of {side},{side}]"] = values.reshape(side, -1)
    mark = {"id": "large", "launch": "large", "node": node, "nodes": NODES}
    daemon.client.trainer(NAME, tensors, attributes={"emad.nodes": mark}).push(1, tensors, wait=True)
    daemon.client.checkpoint(NAME)


def join(day: Day) -> None:
    """Exports from the state directories of several nodes, none of them cached."""
    run, target = day.daemon.folder / "run", day.daemon.folder / "joined.safetensors"
    run.mkdir()
    for node in range(NODES):
        with Daemon(keeps=True, slots=2, stages=1) as daemon:
            store_shard(daemon, node, day.count // LAYER)
            daemon.die()
            shutil.move(daemon.folder / "state", run / str(node))
    files = [max(node.rglob("*.safetensors")) for node in run.iterdir()]
    rounds = []
    for _ in range(JOINS):
        baseline = sum(map(read_seconds, files)) + write_seconds(target, 4 * day.count)
        for file in files:
            uncache(file)
        rounds.append((timed(lambda: day.run(BUILD / "emactl", "export", NAME, "--from", run, "-o", target)), baseline))
        target.unlink()
    seconds, baseline = sorted(rounds, key=lambda times: times[0] / times[1])[JOINS // 2]
    day.row(f"join {NODES} directories, median of {JOINS}", seconds, "read and write", baseline)
    shutil.rmtree(run)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("millions", type=int, help="of parameters")
    parser.add_argument("--dtype", choices=("bfloat16", "float32"), default="bfloat16")
    parser.add_argument(
        "--tune",
        type=int,
        metavar="MILLIONS",
        help="the size that is tuned (default: what fits into half of the free memory)",
    )
    parser.add_argument(
        "--dir",
        default=BUILD.parent,
        help="on the disk to be measured; it needs 40 bytes per parameter (default: build)",
    )
    arguments = parser.parse_args()
    dtype = getattr(torch, arguments.dtype)
    tempfile.tempdir = str(Path(arguments.dir).resolve())
    if shutil.disk_usage(tempfile.tempdir).free < 40 * arguments.millions * LAYER:
        sys.exit(
            f"{tempfile.tempdir} has less than {40 * arguments.millions} MB free: name another directory with --dir"
        )

    print(f"{processor_name()}, {os.cpu_count()} processors, emad {emad.__version__}")
    print(f"{arguments.millions:,} M {arguments.dtype} parameters; ns and the daemon's peak bytes are per parameter")
    print(f"{'phase':<40}{'time':>10}{'ns':>8}  {'baseline':<24}{'time':>10}{'ratio':>7}{'bytes':>7}")
    with Daemon(keeps=True) as daemon:
        day = Day(daemon, arguments.millions, dtype)
        with emad.torch.ModelEMA(torch.nn.Linear(1, 1)) as first:  # loads code that is no part of the figures
            first.state_dict()
        with day.sampling():
            train(day)
            recover(day)
            merge(day)
            join(day)
    del day
    free = 1024 * int(re.search(r"MemAvailable:\s+(\d+)", Path("/proc/meminfo").read_text())[1])
    with Daemon(keeps=True) as daemon:
        day = Day(daemon, arguments.tune or max(1, min(arguments.millions, free // 2 // POSTHOC_BYTES // LAYER)), dtype)
        with day.sampling():
            tune(day)


if __name__ == "__main__":
    main()

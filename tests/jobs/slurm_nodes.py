"""Runs the guide's jobs on two nodes that share a home, requeues one and cancels the other, and checks the disk.

slurm.sh runs this as root, in alice's home, on the node that also serves as the login node. Each job runs sharded.py.
"""

import json
import shutil
import struct
import subprocess
import sys
import time
from pathlib import Path

import torch

sys.path.append(str(Path(__file__).parents[1] / "python/support"))
from pages import examples

WAIT_SECONDS = 600
ALICE = ("setpriv", "--reuid", "alice", "--regid", "alice", "--init-groups", "env", "HOME=/home/alice")
PAGE = "client/docs/multi-node.md"
PLAIN_JOB = examples(PAGE, "## Start the job")[0][1]
PREEMPTIBLE_JOB = PLAIN_JOB.partition("srun ")[0] + examples(PAGE, "## Keep every step on preemption")[0][1]


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def until(holds):
    deadline = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.5)


def state_of(job):
    """Returns "" once the job has ended."""
    return dict(map(str.split, run("squeue", "--noheader", "--format=%i %T").splitlines())).get(job, "")


def start(name, script):
    """Submits a job in the directory `name`, and returns its id once both nodes wait at step 20."""
    run(*ALICE, "mkdir", name)
    shutil.copy(Path(__file__).with_name("sharded.py"), f"{name}/train.py")
    Path(f"{name}/job.sh").write_text(script.replace("--nproc-per-node 8", "--nproc-per-node 1"))
    sizes = "--nodes=2", "--gpus-per-node=1", "--cpus-per-task=1", "--mem=1"
    output = f"--output=/home/alice/slurm-{name}.out", "--open-mode=append"
    job = run(*ALICE, "sbatch", "--parsable", *sizes, *output, f"--chdir={name}", f"{name}/job.sh")
    until(lambda: len(list(Path(name).glob("*.waits"))) == 2 or not state_of(job))
    assert state_of(job) == "RUNNING"
    return job


def check_ema(name, weights, *options):
    """The export on the login node has both shards, and is the EMA of these weights."""
    path = Path(f"{name}.safetensors")
    step = json.loads(run(*ALICE, "emactl", "--json", "export", name, "-o", path, *options))["step"]
    print(f"{' '.join([name, *options])}: step {step} on disk")
    assert step == len(weights)
    data, expected = bytearray(path.read_bytes()), 0.0
    for weight in weights:
        expected += (weight - expected) / 10
    values = torch.frombuffer(data, dtype=torch.float32, offset=8 + struct.unpack_from("<Q", data)[0])
    torch.testing.assert_close(values, torch.full((1000 * 2000,), expected))


def a_job_without_settings_is_requeued():
    job = start("requeued", PLAIN_JOB)
    run("scontrol", "requeue", job)
    until(lambda: state_of(job) == "PENDING")
    run("scontrol", "update", f"JobId={job}", "StartTime=now+3")  # Slurm would wait two minutes.
    until(lambda: not state_of(job))
    assert Path(".local/state/emad/node-1/checkpoints/requeued").is_dir()
    check_ema("requeued", [*range(1, 11), *range(111, 131)])
    check_ema("requeued", range(1, 6), "--best", "loss")
    scores = json.loads(run(*ALICE, "emactl", "--json", "scores", "requeued"))["scores"]
    assert [row["step"] for row in scores] == [5, 15, 25]


def a_cancelled_job_keeps_every_step():
    # As with a large model, a checkpoint takes longer than torchrun takes to exit.
    run(*ALICE, "mkdir", "-p", ".config/emad")
    settings = Path(".config/emad/emad.conf")
    settings.write_text("[checkpoint]\ncheckpoint-bandwidth=500K\n")
    job = start("cancelled", PREEMPTIBLE_JOB)
    run("scancel", job)
    until(lambda: not state_of(job))
    settings.unlink()
    check_ema("cancelled", range(1, 21))


a_job_without_settings_is_requeued()
a_cancelled_job_keeps_every_step()

"""slurm_cases.py defaults|children ends and suspends trainings in each of Slurm's ways, and checks the disk.

clusters.md promises what CASES says. slurm.sh runs this as root, in alice's home. Each job runs preemptible.py.
"""

import json
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PASS = sys.argv[1]
WAIT_SECONDS = 600
ALICE = ("setpriv", "--reuid", "alice", "--regid", "alice", "--init-groups", "env", "HOME=/home/alice")
STATE = Path("/home/alice/.local/state/emad")

SCRIPTS = {
    "srun": "srun {}",
    "trap": "trap : TERM; srun {}",
    "plain": "{}; exit",
    "exec": "exec {}",
    "start": "emactl start; trap : TERM; srun {}; emactl stop",
    "clean": "trap : TERM; srun env -u SLURM_JOB_ID -u SLURM_STEP_ID {}",
}
CHECKPOINT, LAST, SAVED = {5}, {20}, {21}
EITHER = CHECKPOINT | LAST  # The daemon's write races with SIGKILL.
# The event, the batch script, whether the training handles signals: the steps that may be on disk in each pass.
CASES = {
    ("limit", "trap", True): (SAVED, SAVED),
    ("limit", "trap", False): (EITHER, EITHER),
    ("limit", "start", False): (LAST, LAST),
    ("scancel", "trap", True): (SAVED, SAVED),
    ("scancel", "trap", False): (EITHER, EITHER),
    ("scancel", "clean", True): (SAVED, SAVED),
    ("scancel", "exec", True): (SAVED, SAVED),
    ("scancel", "srun", True): (EITHER | SAVED, EITHER | SAVED),
    ("scancel", "plain", True): (CHECKPOINT, EITHER),
    ("scancel", "start", False): (LAST, LAST),
    ("signal", "srun", True): (SAVED, SAVED),
    ("signal", "srun", False): (EITHER, EITHER),
    ("signal", "start", False): (LAST, LAST),
    ("suspend", "srun", True): (SAVED, SAVED),
    ("suspend", "srun", False): (SAVED, SAVED),
}


def run(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def until(holds):
    deadline = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(1)


def step_of(name):
    """What a reader outside of the job gets."""
    return json.loads(run(*ALICE, "emactl", "--json", "export", name, "-o", f"{name}.safetensors"))["step"]


def is_frozen(pid):
    groups = dict(line.split(":", 2)[1:] for line in Path(f"/proc/{pid}/cgroup").read_text().splitlines())
    if "freezer" in groups:
        return "FROZEN" in Path(f"/sys/fs/cgroup/freezer{groups['freezer']}/freezer.state").read_text()
    return "frozen 1" in Path(f"/sys/fs/cgroup{groups['']}/cgroup.events").read_text()


def suspend(job, name, daemon, handles):
    run("scontrol", "suspend", job)
    until(lambda: is_frozen(daemon))
    assert step_of(name) == 5
    run("scontrol", "resume", job)
    until(lambda: not is_frozen(daemon))
    assert step_of(name) == 20
    until(lambda: Path(f"{name}.tstp").exists() == handles)
    Path(f"{name}.end").touch()


def play(case):
    event, script, handles = case
    name = f"{PASS}-{event}-{script}-{'handles' if handles else 'dies'}"
    command = SCRIPTS[script].format(f"python3 preemptible.py {name} {'handles' * handles}")
    options = ["--parsable", "--mem=1", "--time=60", f"--output={name}.out"]
    options += ["--signal=USR1@600"] if event == "signal" else []
    job = run(*ALICE, "sbatch", *options, "--wrap", command)
    pid_file = Path(f"{name}.pid")
    until(lambda: pid_file.exists() and pid_file.read_text())
    daemon = int(pid_file.read_text())
    assert f"/job_{job}/" in Path(f"/proc/{daemon}/cgroup").read_text()
    arguments = Path(f"/proc/{daemon}/cmdline").read_text().split("\0")
    runtime = Path(arguments[arguments.index("--runtime-dir") + 1])
    assert runtime.name.partition(".")[0] == f"job-{job}"
    logged = (runtime / "emad.log").stat().st_size
    assert step_of(name) == 20

    if event == "scancel":
        run("scancel", job)
    elif event == "suspend":
        suspend(job, name, daemon, handles)
    else:
        # The limit is moved only now, so that a slow start does not meet it.
        run("scontrol", "update", f"JobId={job}", f"TimeLimit={1 if event == 'limit' else 10}")
    until(lambda: job not in run("squeue", "--noheader", "--format=%i").split())

    is_signalled = b"SIG" in (runtime / "emad.log").read_bytes()[logged:]
    is_claimed = (STATE / "claims" / name).exists()
    step = step_of(name)
    print(f"{name}: step {step} on disk; the daemon logged a signal: {is_signalled}; a claim is left: {is_claimed}")
    allowed = CASES[case][PASS == "children"]
    is_right = step in allowed
    if allowed == SAVED:
        is_right &= Path(f"{name}.pt").exists()
    if allowed in (SAVED, LAST):
        is_right &= not is_claimed
    if PASS == "defaults":
        is_right &= not is_signalled
    elif allowed == SAVED and event != "suspend":
        is_right &= is_signalled
    if not is_right:
        print(f"WRONG: {name}", Path(f"{name}.out").read_text(), (runtime / "emad.log").read_text(), sep="\n")
    return is_right


with ThreadPoolExecutor(len(CASES)) as pool:
    sys.exit(0 if all(list(pool.map(play, CASES))) else 1)

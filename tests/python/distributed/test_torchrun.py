"""The user guide's page on several hosts: its script, its torchrun lines, its Slurm job, and how a colleague reads an average."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
from pwd import getpwuid

import emad
import pytest
import torch
from certificates import Authority
from conftest import PACKAGE, ROOT, WAIT_SECONDS, DaemonProcess
from joined_runs import tensors_in
from pages import YOURS, examples
from ports import free_port
from ranks import all_said, need_gloo
from test_own_daemon import home  # noqa: F401
from warm_python import warm_python

pytestmark = [need_gloo]
needs_no_daemon = pytest.mark.skipif(
    os.path.exists("/run/emad/emad.sock"), reason="this host has a daemon for everybody"
)

PAGE = "client/docs/multi-node.md"
SCRIPT = examples("client/docs/distributed.md", "## Sharded models")[0][1]
BY_HAND, JOB = (text for _, text in examples(PAGE, "## One daemon for all nodes"))

# What the guide leaves to its readers.
BEFORE = """
import emad.torch
import torch
import torch.distributed.checkpoint
from torch.distributed.fsdp import fully_shard

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(8, 4)
loader = torch.randn(5, 2, 8)
validate = lambda model: model(loader[0])
"""
SHARDED = "model = fully_shard(model)\nopt = torch.optim.SGD(model.parameters(), lr=0.1)\n"
STEP = "    model(batch).square().mean().backward()\n"


PLAIN_JOB = examples(PAGE, "## Start the job")[0][1]
ON_LOGIN_NODE, JOINED = (text for _, text in examples(PAGE, "## Read the run"))
EVALUATED_JOB = (ROOT / "systemd/jobs/evaluator.sbatch").read_text()
LISTEN, READ = (text for _, text in examples("client/docs/network.md", "## Read from another node"))


def program(folder, name, text):
    path = folder / "bin" / name
    path.parent.mkdir(exist_ok=True)
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)


def lines_of(text):
    """The commands of each host: the guide's first line, which is for all hosts, and one of the others."""
    exported, *lines = text.splitlines()
    return [f"{exported}\n{line}" for line in lines]


def test_the_slurm_job_runs_what_is_run_by_hand(tmp_path):
    program(tmp_path, "torchrun", 'echo "$EMAD_SOCKET $EMAD_TLS_CA $EMAD_TOKEN_FILE $*"')
    program(tmp_path, "scontrol", '[ "$*" = "show hostnames" ] && echo gpu1 && echo gpu2')
    program(tmp_path, "srun", 'for node in 0 1; do SLURM_NODEID=$node SLURM_NNODES=2 "$@"; done')
    environment = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    by_hand, job = (
        subprocess.run(["sh", "-c", text], env=environment, check=True, capture_output=True, text=True).stdout
        for text in (BY_HAND, JOB)
    )
    assert len(by_hand.splitlines()) == 2
    assert job == by_hand


@pytest.fixture
def listening(tmp_path):
    """The guide's daemon on "gpu1", and the files that the guide needs, in one folder."""
    certificate, key = Authority(tmp_path / "authority").sign("daemon")
    (tmp_path / "ca.crt").write_bytes((tmp_path / "authority" / "ca.crt").read_bytes())
    (tmp_path / "trainer.token").write_text("t" * 32)
    (tmp_path / "tokens").write_text(f"trainer {'t' * 32} push user={getpwuid(os.geteuid()).pw_name}\n")
    for secret in ("trainer.token", "tokens"):
        (tmp_path / secret).chmod(0o600)
    port = free_port()
    process = DaemonProcess(
        tmp_path,
        f"[network]\nlisten=tls+tcp://127.0.0.1:{port}\ntls-certificate={certificate}\ntls-key={key}\n"
        f"token-file={tmp_path}/tokens\n",
    )
    process.port = port
    process.start()
    yield process
    process.kill()


def train(folder, lines, environment, port=7475):
    """Runs the guide's script by the command line of each host. All of them are processes of this host here."""
    script = SCRIPT.replace("    ...\n", STEP)
    script = re.sub(
        r"^model = DistributedDataParallel\(model\) .*or fully_shard\(model\).*\n", SHARDED, script, flags=re.M
    )
    assert SHARDED in script and STEP in script
    (folder / "train.py").write_text(BEFORE + script)
    program(folder, "torchrun", f'exec {warm_python()} -m torch.distributed.run "$@"')
    environment = {
        **environment, "PATH": f"{folder}/bin:{os.environ['PATH']}", "PYTHONPATH": str(PACKAGE), "OMP_NUM_THREADS": "1",
        "PET_MASTER_PORT": str(free_port()),
    }  # fmt: skip
    hosts = [
        subprocess.Popen(
            ["sh", "-c", line.replace("gpu1", "localhost").replace("7475", str(port)).replace("-node 8", "-node 1")],
            env=environment, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        )
        for line in lines
    ]  # fmt: skip
    return all_said(hosts)


@pytest.mark.long
def test_ranks_share_memory_with_the_daemon_or_reach_it_over_the_network(listening, tmp_path):
    train(tmp_path, lines_of(BY_HAND), {**os.environ, "EMAD_SOCKET": listening.url}, listening.port)
    with emad.Client(listening.url) as client, client.view("run42/net") as view:
        assert view.step == 5
        assert {name: tuple(view[name].shape) for name in view} == {"weight": (4, 8), "bias": (4,)}
        assert client.status()["counters"]["chunks_received"] > 0
    assert (tmp_path / "average" / ".metadata").exists()


@needs_no_daemon
def test_the_daemon_of_each_host_averages_what_its_ranks_hold(home, emactl, tmp_path):  # noqa: F811
    line = "EMAD_STATE_DIR=~/run42/{0} torchrun --nnodes 2 --node-rank {0} --master-addr gpu1 train.py"
    said = train(tmp_path, map(line.format, range(2)), home)
    assert "Warning: emad" not in "".join(said)
    assert (tmp_path / "average" / ".metadata").exists()
    for node in range(2):
        environment = {**home, "EMAD_STATE_DIR": f"{tmp_path}/run42/{node}"}
        refused = subprocess.run(
            [emactl, "export", "run42/net", "-o", "whole"],
            check=False,
            env=environment,
            cwd=tmp_path,
            capture_output=True,
            text=True,
        )
        subprocess.run(
            [emactl, "export", "run42/net", "--part", "-o", "part"], env=environment, cwd=tmp_path, check=True
        )
        subprocess.run([emactl, "--quiet", "stop"], env=environment, check=True)
        assert refused.returncode == 65 and "--part" in refused.stderr
    home["PATH"] = f"{emactl.parent}:{os.environ['PATH']}"
    subprocess.run(["sh", "-ec", JOINED.splitlines()[1]], env=home, cwd=tmp_path, check=True)
    shapes = {name: shape for name, (_, shape, _) in tensors_in(tmp_path / "net-ema.safetensors").items()}
    assert shapes == {"weight": [4, 8], "bias": [4]}


@pytest.mark.long
@needs_no_daemon
def test_the_job_with_an_evaluator_ends_when_its_last_version_is_scored(home, emactl, tmp_path):  # noqa: F811
    watch = "emactl watch run42/net --only-new --every 20 --until-end --score loss --exec 'python3 evaluate.py {file}'"
    job = f"export EMAD_STATE_DIR=~/run42; emactl start; {watch} --timeout 3600 &\n{PLAIN_JOB}\nwait; emactl stop"
    job = job.replace("-node 8", "-node 1")
    (tmp_path / "train.py").write_text(
        (ROOT / "client/examples/ddp.py").read_text().replace("examples/ddp", "run42/net")
    )
    shutil.copy(ROOT / "client/examples/evaluate.py", tmp_path)
    program(tmp_path, "scontrol", "echo localhost")
    program(
        tmp_path, "srun", 'SLURM_NNODES=2; export SLURM_NNODES; SLURM_NODEID=1 "$@" & SLURM_NODEID=0 "$@" && wait $!'
    )
    program(tmp_path, "torchrun", f'exec {warm_python()} -m torch.distributed.run "$@"')
    program(tmp_path, "python3", f'exec {warm_python()} "$@"')
    home.update(
        PATH=f"{tmp_path}/bin:{emactl.parent}:{os.environ['PATH']}",
        PYTHONPATH=str(PACKAGE),
        PET_MASTER_PORT=str(free_port()),
    )
    all_said(
        [
            subprocess.Popen(
                ["sh", "-ec", job], env=home, cwd=tmp_path, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
            )
        ]
    )
    later = "export EMAD_STATE_DIR=~/run42; emactl -q start >&2; emactl scores run42/net --json; emactl -q stop >&2"
    scores = subprocess.run(["sh", "-ec", later], env=home, capture_output=True, text=True, check=True).stdout
    assert json.loads(scores)["scores"][-1]["step"] == 50


@pytest.mark.long
@needs_no_daemon
@pytest.mark.parametrize("has_evaluator", [False, True])
def test_the_sharded_job_is_scored_and_then_exported_and_tuned(home, emactl, tmp_path, has_evaluator):  # noqa: F811
    safetensors = pytest.importorskip("safetensors.torch")
    port = str(free_port())
    job, after = PLAIN_JOB, ON_LOGIN_NODE
    if has_evaluator:
        job, after = EVALUATED_JOB, "\n".join(f"{line} --from ~/run42" for line in after.splitlines()[1:])
    job = job.replace("-node 8", "-node 1").replace("1000", "20").replace("7475", port)
    script = (ROOT / "client/examples/ddp.py").read_text().replace('"examples/ddp"', '"run42/net", posthoc=10')
    if not has_evaluator:
        script = script.replace("    dist.barrier()", "    ema.score(loss=1.0)")
    sharded = "from torch.distributed.fsdp import fully_shard as DistributedDataParallel"
    (tmp_path / "train.py").write_text(re.sub("from .* import DistributedDataParallel", sharded, script))
    shutil.copy(ROOT / "client/examples/evaluate.py", tmp_path)
    base = tmp_path / "models/base"
    base.mkdir(parents=True)
    (base / "config.json").write_text("{}")
    safetensors.save_file(torch.nn.Linear(8, 1).state_dict(), base / "model.safetensors")
    for name, text in (("evaluator.token", "t" * 32), ("tokens", f"evaluator {'t' * 32} push\n")):
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o600)
    for node in range(2):  # both are on this host, so each listens on an address of its own
        settings = tmp_path / f"config{node}/emad/emad.conf"
        settings.parent.mkdir(parents=True)
        settings.write_text(f"[network]\nlisten=tcp://127.0.0.{node + 1}:{port}\ntoken-file={tmp_path}/tokens\n")
    task = 'SLURM_NNODES=2 SLURM_NODEID={0} "$@"'
    # Each step of a Slurm job has its own daemon, as a node has.
    task = ("XDG_CONFIG_HOME=$PWD/config{0} " if has_evaluator else "SLURM_JOB_ID=7 SLURM_STEP_ID={0} ") + task
    program(tmp_path, "srun", f"{task.format(1)} & {task.format(0)} && wait $!")
    program(tmp_path, "scontrol", "echo 127.0.0.1; echo 127.0.0.2")
    program(tmp_path, "torchrun", f'exec {warm_python()} -m torch.distributed.run "$@"')
    program(tmp_path, "python3", f'exec {warm_python()} "$@"')
    path = f"{tmp_path}/bin:{emactl.parent}:{os.environ['PATH']}"
    home.update(PATH=path, PYTHONPATH=str(PACKAGE), PET_MASTER_PORT=str(free_port()))
    options = {"env": home, "cwd": tmp_path, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    (during,) = all_said([subprocess.Popen(["sh", "-ec", job], **options)])
    assert ("step 50, version" in during) if has_evaluator else any(tmp_path.glob("**/node-1/checkpoints/*"))
    if has_evaluator:  # Submitted again, the job has no step left to train, and must not wait for the evaluator.
        (tmp_path / "train.py").write_text((tmp_path / "train.py").read_text().replace("range(50)", "range(0)"))
        again = subprocess.Popen(["sh", "-ec", job], start_new_session=True, **options | {"stdout": None})
        try:
            assert again.wait(WAIT_SECONDS) == 0
        finally:
            os.killpg(again.pid, signal.SIGKILL)  # Slurm would kill the evaluator.
    (later,) = all_said([subprocess.Popen(["sh", "-ec", after], **options)])
    assert "may not be the final EMA" not in later
    for file in ("best/model.safetensors", "tuned.safetensors"):
        assert safetensors.load_file(tmp_path / file)["weight"].shape == (1, 8)


def test_a_preempted_task_ends_the_training_and_then_stops_its_daemon(tmp_path):
    program(tmp_path, "scontrol", "echo gpu1")
    program(tmp_path, "srun", 'exec "$@"')
    program(tmp_path, "emactl", '[ "$1" = watch ] || echo "$1"')
    program(tmp_path, "torchrun", "trap 'echo ended; exit 1' TERM; kill $PPID; while :; do sleep 0.01; done")
    environment = {"PATH": f"{tmp_path}/bin:{os.environ['PATH']}"}
    done = subprocess.run(["sh", "-ec", EVALUATED_JOB], env=environment, cwd=tmp_path, capture_output=True, check=False)
    assert done.stdout.split() == [b"start", b"ended", b"stop"]


@needs_no_daemon
@pytest.mark.long
def test_a_colleague_on_another_host_reads_an_average(home, emactl, tmp_path):  # noqa: F811
    address = f"127.0.0.1:{free_port()}"
    home["PATH"] = f"{emactl.parent}:{os.environ['PATH']}"
    first = examples("client/docs/quickstart.md", "## Train")[0][1]
    subprocess.run([warm_python(), "-c", YOURS + first], env=home, cwd=tmp_path, check=True)
    subprocess.run(["sh", "-ec", LISTEN.replace("[::]:7475", address)], env=home, cwd=tmp_path, check=True)
    colleague = tmp_path / "colleague"
    colleague.mkdir()
    (tmp_path / "reader.token").rename(colleague / "reader.token")
    elsewhere = {**home, "HOME": str(colleague)}
    done = subprocess.run(
        ["sh", "-ec", READ.replace("gpu1:7475", address)],
        env=elsewhere,
        cwd=colleague,
        capture_output=True,
        text=True,
        check=True,
    )
    assert "run42/net" in done.stdout
    assert (colleague / "net-ema.safetensors").exists()

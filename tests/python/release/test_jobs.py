"""The examples for batch systems and containers (systemd/jobs): run as they are, with stand-ins for Slurm's own programs alone."""

from __future__ import annotations

import json
import os
import pwd
import re
import shlex
import shutil
import subprocess
from pathlib import Path
from typing import Any

import emad
import numpy
import pytest
from conftest import BUILD, ROOT, WAIT_SECONDS
from warm_python import warm_python

JOBS = ROOT / "systemd" / "jobs"


def run(*command: object, **options: Any) -> str:
    done = subprocess.run(
        [*map(str, command)], capture_output=True, text=True, timeout=WAIT_SECONDS, check=False, **options
    )
    assert done.returncode == 0, (command, done.stdout, done.stderr)
    return done.stdout + done.stderr


def weights(value: float) -> dict[str, Any]:
    return {"w": numpy.full(3, value, numpy.float32)}


@pytest.fixture
def job(tmp_path: Path) -> dict[str, str]:
    """What Slurm tells its prolog. The user's home is a folder of the test's."""
    programs = tmp_path / "bin"
    programs.mkdir()
    user = pwd.getpwuid(os.geteuid()).pw_name
    stand_ins = {
        "getent": f"echo {user}:x:0:0::{tmp_path}/home:/bin/sh",
        "scontrol": '[ "$1 $2" = "show hostnames" ] && printf "%s\\n" $3',
        "srun": 'exec "$@"',
    }
    for name, line in stand_ins.items():
        (programs / name).write_text(f"#!/bin/sh\n{line}\n")
        (programs / name).chmod(0o755)
    return {
        "PATH": f"{programs}:{BUILD}:/usr/bin:/bin", "SLURM_JOB_ID": str(os.getpid()), "SLURM_JOB_USER": user,
        "EMAD_JOBS": str(tmp_path / "jobs"),
    }  # fmt: skip


def test_a_job_has_a_daemon_from_prolog_to_epilog(job: dict[str, str], tmp_path: Path) -> None:
    sockets = tmp_path / "jobs" / job["SLURM_JOB_ID"]
    url = f"ipc://{sockets}/emad.sock"
    places = (
        {"SLURM_JOB_NODELIST": "a b", "SLURMD_NODENAME": "b"},
        {"SLURM_JOB_NODELIST": "b c", "SLURMD_NODENAME": "c"},
    )
    for step, place in enumerate(places, 1):  # the job is put back into the queue, and begins again on other nodes
        assert run(JOBS / "slurm-prolog.sh", env={**job, **place}) == ""
        with emad.Client(url) as client, client.trainer("net", weights(step)) as trainer:
            assert trainer.resumed == (step == 2)
            trainer.push(step, weights(step), wait=True)
            pid = client.status()["pid"]
        assert run(JOBS / "slurm-epilog.sh", env=job) == ""
        assert not sockets.exists() and not Path(f"/proc/{pid}/fd").exists()


@pytest.mark.parametrize("name", ["scratch", "a #b"])
def test_the_prolog_s_daemon_writes_below_the_user_s_state_dir(job: dict[str, str], tmp_path: Path, name: str) -> None:
    settings = tmp_path / "home" / ".config" / "emad" / "emad.conf"
    settings.parent.mkdir(parents=True)
    settings.write_text(f'[daemon]\nstate-dir="{tmp_path}/{name}"\n')
    assert run(JOBS / "slurm-prolog.sh", env=job) == ""
    with emad.Client(f"ipc://{tmp_path}/jobs/{job['SLURM_JOB_ID']}/emad.sock") as client:
        state_dir = client.status()["state_dir"]
    assert run(JOBS / "slurm-epilog.sh", env=job) == ""
    assert state_dir.startswith(f"{tmp_path}/{name}/emad-jobs/{job['SLURM_JOB_ID']}/")


def test_without_a_daemon_the_node_stays_in_service(job: dict[str, str], tmp_path: Path) -> None:
    settings = tmp_path / "home" / ".config" / "emad" / "emad.conf"
    settings.parent.mkdir(parents=True)
    settings.write_text("nonsense=1\n")
    said = run(JOBS / "slurm-prolog.sh", env=job)
    log = re.search(r"does not serve job \d+: see (\S+)", said)
    assert log and "nonsense" in Path(log[1]).read_text()
    assert run(JOBS / "slurm-epilog.sh", env=job) == "" and os.listdir(tmp_path / "jobs") == []


@pytest.mark.long
def test_the_batch_script_starts_ranks_that_find_the_daemon(job: dict[str, str], tmp_path: Path) -> None:
    torchrun = tmp_path / "bin" / "torchrun"
    torchrun.write_text(f'#!/bin/sh\nexec {warm_python()} -m torch.distributed.run "$@"\n')
    torchrun.chmod(0o755)
    (tmp_path / "train.py").write_text("import os; print(os.environ['EMAD_SOCKET'], os.environ['WORLD_SIZE'])\n")
    environment = {
        **os.environ,
        **job,
        "SLURM_JOB_NUM_NODES": "1",
        "SLURM_GPUS_ON_NODE": "1",
        "SLURM_JOB_NODELIST": "127.0.0.1",
    }
    said = run(JOBS / "train.sbatch", env=environment, cwd=tmp_path)
    assert f"ipc:///run/emad-jobs/{job['SLURM_JOB_ID']}/emad.sock 1\n" in said
    # The prolog names the same place as the job.
    assert "sockets=${EMAD_JOBS:-/run/emad-jobs}/$SLURM_JOB_ID" in (JOBS / "slurm-prolog.sh").read_text()


@pytest.mark.long
def test_the_pod_is_a_daemon_and_a_trainer_that_share_memory(tmp_path: Path) -> None:
    """The command lines of the pod's containers are run, with its volumes as folders."""
    program = "import json, sys, yaml; json.dump(yaml.safe_load(sys.stdin), sys.stdout)"
    done = subprocess.run(
        ["/usr/bin/python3", "-c", program],
        input=(JOBS / "pod.yaml").read_text(),
        capture_output=True,
        text=True,
        check=False,
    )
    if "No module named 'yaml'" in done.stderr:
        pytest.skip("python3-yaml is not installed")
    assert done.returncode == 0, done.stderr
    pod = json.loads(done.stdout)["spec"]
    (sidecar,), (trainer,) = pod["initContainers"], pod["containers"]
    places = [{mount["name"]: mount["mountPath"] for mount in each["volumeMounts"]} for each in (sidecar, trainer)]
    volumes = {volume["name"]: volume for volume in pod["volumes"]}
    assert (
        places[0]["memory"] == places[1]["memory"] == "/dev/shm" and volumes["memory"]["emptyDir"]["medium"] == "Memory"
    )
    assert places[0] == places[1]  # The trainer tunes from the paths that the daemon names.
    assert sidecar["restartPolicy"] == "Always" and places[0].keys() <= volumes.keys()

    # What the "restricted" Pod Security Standard requires.
    context = pod["securityContext"]
    assert context["runAsNonRoot"] and context["runAsUser"] and context["seccompProfile"] == {"type": "RuntimeDefault"}
    assert (
        sidecar["securityContext"]
        == trainer["securityContext"]
        == {"allowPrivilegeEscalation": False, "capabilities": {"drop": ["ALL"]}}
    )
    assert all(volume.keys() <= {"name", "emptyDir", "persistentVolumeClaim"} for volume in volumes.values())
    assert not any(key.startswith("host") for key in pod)
    assert f"podman build -t {sidecar['image']} " in (JOBS.parent / "README.md").read_text()

    needed = next(argument for argument in sidecar["args"] if argument.startswith("--memory-max="))
    gigabytes = [int(re.sub(r"\D", "", text)) for text in (needed, sidecar["resources"]["requests"]["memory"])]
    assert gigabytes[0] < gigabytes[1]
    assert (
        pod["terminationGracePeriodSeconds"] > 30
    )  # the default of Kubernetes, which is too short for some checkpoints

    def here(text: str) -> str:
        for name, place in places[0].items():
            text = text.replace(f"{place}/", f"{tmp_path}/{name}/")
        return text

    for name in places[0]:
        (tmp_path / name).mkdir()
    arguments = [here(argument) for argument in sidecar["args"]]
    run(BUILD / "emad", "--check-config", *arguments)
    probe = [here(argument) for argument in sidecar["startupProbe"]["exec"]["command"]]
    url = here(next(entry["value"] for entry in trainer["env"] if entry["name"] == "EMAD_SOCKET"))
    for resumed in (False, True):
        with subprocess.Popen([str(BUILD / "emad"), *arguments], stderr=subprocess.DEVNULL) as daemon:
            try:
                run(BUILD / probe[0], *probe[1:], "--timeout", WAIT_SECONDS)
                with emad.Client(url) as client, client.trainer("net", weights(1)) as opened:
                    assert opened.resumed == resumed
                    opened.push(1 + resumed, weights(2), wait=True)
            finally:
                daemon.kill()  # as Kubernetes kills a container that has taken too much memory


@pytest.mark.long
def test_the_image_is_made_of_what_is_there(tmp_path: Path) -> None:
    text = (JOBS / "Containerfile").read_text().replace("\\\n", " ")
    for line in re.findall(r"^COPY (?!--from)(.*)$", text, re.M):
        *sources, target = line.split()
        for source in sources:
            if (ROOT / source).is_dir():
                shutil.copytree(ROOT / source, tmp_path / target)
            else:
                shutil.copy(ROOT / source, tmp_path / target)
    (install,) = re.findall(r"^RUN (make .*)$", text, re.M)
    said = run(*shlex.split(install), "--dry-run", cwd=tmp_path, env={"PATH": os.environ["PATH"]})
    assert "/image/usr/bin" in said
    built, served = (
        set(re.findall(r"[a-z0-9.+-]+", packages)) for packages in re.findall(r"recommends ([^&\n]*)", text)
    )
    # Libraries for building are in the first image, and the same ones for running in the second.
    assert built == set(run("tests/setup.sh", "list", "build", cwd=ROOT).split())
    for package in built - {"gcc", "libc6-dev", "make", "pkg-config"}:
        assert any(each.startswith(package.removesuffix("-dev")) for each in served), package

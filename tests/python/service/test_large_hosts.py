"""The daemon and the library under a NUMA policy, under a CPU quota, and with idle CPUs."""

import contextlib
import itertools
import os
import platform
import re
import shutil
import subprocess
import sys
import time
from pathlib import Path

import emad
import numpy
import pytest
from batch_node import TRAINER, BatchNode, Training, end_of
from conftest import BUILD, WAIT_SECONDS, DaemonProcess

MODES = {"prefer:0": 1, "bind:0": 2, "interleave:0": 3}
NUMACTL = """import ctypes, os, sys
if ctypes.CDLL(None).syscall({call}, {mode}, ctypes.byref(ctypes.c_ulong(1)), ctypes.c_ulong(64)):
    sys.exit(1)
os.execvp(sys.argv[1], sys.argv[1:])"""
COPIER = """import emad, numpy, pathlib, sys
weights = {"w": numpy.ones(2**22, "f4")}
with emad.Client(sys.argv[1]) as client, client.trainer("net", weights, resume="never") as trainer:
    trainer.push(1, weights, wait=True)
    print(sum(path.read_text() == "emad-copy\\n" for path in pathlib.Path("/proc/self/task").glob("*/comm")))"""


def under(policy):
    """Returns a command prefix that sets a NUMA policy."""
    set_mempolicy = {"x86_64": 238, "aarch64": 237}.get(platform.machine(), -1)
    prefix = sys.executable, "-c", NUMACTL.format(call=set_mempolicy, mode=MODES[policy])
    if subprocess.run([*prefix, "true"], check=False).returncode:
        pytest.skip("needs NUMA policies")
    return prefix


def policy_of(pid):
    return Path(f"/proc/{pid}/numa_maps").read_text().split()[1]


@pytest.fixture
def node(tmp_path):
    with BatchNode(tmp_path) as made:
        yield made


@pytest.mark.long
@pytest.mark.parametrize("policy", MODES)
def test_a_daemon_inherits_only_an_interleave_policy_from_a_rank(node, policy):
    training = Training(node.start({}, *under(policy), sys.executable, "-c", TRAINER, "net")).push()
    assert policy_of(training.daemon) == (policy if policy == "interleave:0" else "default")
    assert policy_of(training.process.pid) == policy


@pytest.mark.long
def test_a_daemon_that_the_operator_has_bound_stays_bound(node):
    end_of(node.start({}, *under("bind:0"), BUILD / "emactl", "start"))
    assert policy_of(node.train({}, "net").daemon) == "bind:0"


@pytest.mark.long
@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
@pytest.mark.parametrize("call", ["get_mempolicy", "set_mempolicy"])
def test_a_daemon_starts_where_the_policy_cannot_be_changed(node, call):
    forbidding = "strace", "-o", os.devnull, "-e", f"inject={call}:error=EPERM"
    training = Training(node.start({}, *under("bind:0"), *forbidding, sys.executable, "-c", TRAINER, "net")).push()
    assert policy_of(training.daemon) == "bind:0"


@pytest.fixture
def one_cpu():
    """Yields a command prefix that enters a new cgroup with a quota of one CPU, below this process's own."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    paths = {controller: path for _, controllers, path in lines for controller in controllers.split(",")}
    controller = "cpu" if "cpu" in paths else ""
    group = Path(f"/sys/fs/cgroup/{controller}{paths.get(controller)}/emad-test-{os.getpid()}")
    try:
        group.mkdir()
        (group / ("cpu.cfs_quota_us" if controller else "cpu.max")).write_text("100000")
    except OSError:
        pytest.skip("needs the right to set a CPU quota")
    else:
        yield "sh", "-c", f'echo $$ >"{group}/cgroup.procs" && exec "$@"', "sh"
    finally:
        if group.exists():
            group.rmdir()


@pytest.mark.long
@pytest.mark.parametrize(("settings", "workers"), [("", 1), ("[daemon]\nworkers=3\n", 3)])
def test_default_thread_counts_respect_a_cpu_quota(tmp_path, one_cpu, settings, workers):
    daemon = DaemonProcess(tmp_path, settings)
    daemon.start(under=one_cpu)
    try:
        with emad.Client(daemon.url) as client:
            assert client.status()["workers"] == workers
        assert int(subprocess.check_output([*one_cpu, sys.executable, "-c", COPIER, daemon.url])) == 0
    finally:
        daemon.kill()


# The daemon sees 16 CPUs and no quota, whatever the machine has. IDLE_CPUS of them are always idle, the others never.
SIXTEEN_CPUS = r"""
#define _GNU_SOURCE
#include <dlfcn.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <time.h>
#include <unistd.h>

int sched_getaffinity(pid_t pid, size_t bytes, cpu_set_t *cpus)
{
    memset(cpus, 0, bytes);
    memset(cpus, 0xff, 2);
    return 0;
}

int open64(const char *path, int flags, int mode)
{
    int (*next)(const char *, int, ...) = dlsym(RTLD_NEXT, "open64");

    return strcmp(path, "/proc/self/cgroup") ? next(path, flags, mode) : -1;
}

FILE *fopen64(const char *path, const char *mode)
{
    static char text[4096];
    struct timespec now;
    int used = 0;

    if (strcmp(path, "/proc/stat"))
        return ((FILE *(*)(const char *, const char *))dlsym(RTLD_NEXT, "fopen64"))(path, mode);
    clock_gettime(CLOCK_MONOTONIC, &now);
    for (int cpu = 0; cpu < 64; cpu++) {
        const int is_idle = cpu >= 16 || cpu < atoi(getenv("IDLE_CPUS"));
        const double ticks = is_idle ? (now.tv_sec + now.tv_nsec / 1e9) * sysconf(_SC_CLK_TCK) : 1;

        used += sprintf(text + used, "cpu%d 0 0 0 %.0f 0\n", cpu, ticks);
    }
    return fmemopen(text, used, "r");
}
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("idle", "settings", "grows"),
    [(16, "", True), (0, "", False), (16, "[daemon]\nworkers=4\n", False)],
    ids=["idle CPUs", "busy CPUs", "explicit"],
)
def test_idle_cpus_get_workers_while_a_trainer_waits(tmp_path, idle, settings, grows):
    library, aliases = tmp_path / "cpus.so", "-Wl,--defsym=open=open64,--defsym=fopen=fopen64"
    compiler = ["cc", "-shared", "-fPIC", aliases, "-o", library, "-x", "c", "-", "-ldl"]
    subprocess.run(compiler, input=SIXTEEN_CPUS, text=True, check=True)
    daemon = DaemonProcess(tmp_path, settings)
    variables = f"LD_PRELOAD={library}", f"IDLE_CPUS={idle}", "ASAN_OPTIONS=verify_asan_link_order=0"
    daemon.start(under=["env", *variables])

    def further_workers():
        """Maps each worker beyond the first four to how often it has been woken."""
        found = {}
        for path in Path(f"/proc/{daemon.process.pid}/task").glob("*/status"):
            with contextlib.suppress(OSError):  # Another kind of thread has ended.
                status = dict(line.split(":", 1) for line in path.read_text().splitlines())
                if re.fullmatch(r"emad-worker-([4-9]|\d\d)", status["Name"].strip()):
                    found[path] = status["voluntary_ctxt_switches"]
        return found

    weights, steps = {"w": numpy.ones(2**22, "f4")}, itertools.count(1)
    try:
        with emad.Client(daemon.url) as client, client.trainer("net", weights, resume="never") as trainer:
            deadline = time.monotonic() + (WAIT_SECONDS if grows else 1)
            while time.monotonic() < deadline and len(further_workers()) < 8:
                trainer.push(next(steps), weights, wait=True)
            assert len(further_workers()) in (range(8, 13) if grows else [0])
            # Once nobody has waited for a while, the further workers sleep through the updates.
            before = None
            while grows and before != (before := further_workers()):
                assert time.monotonic() < deadline
                for step in itertools.islice(steps, 5):
                    trainer.push(step, weights)
                    while client.show("net")["step"] != step:
                        time.sleep(0.01)
    finally:
        daemon.kill()

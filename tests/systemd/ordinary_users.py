#!/usr/bin/env python3
"""The guides' examples, typed by an ordinary user of the real service, and what the pages say is different there.

Alice and Bob are in the group emad, and Carol is not. The steps build on each other and run in this order. Exit status
77, with a reason, where there can be no systemd of its own (host.sh).
"""

import itertools
import json
import os
import re
import subprocess
import sys
from pathlib import Path

import machine
from account import download_variables
from certificates import Authority
from pages import examples, missing_output, program, quoted
from ports import free_port

sys.path += [f"{machine.ROOT}/{folder}" for folder in ("client/python", "tests/python/api", "tests/python/docs")]
import test_pages

NO_PERMISSION = 77
OWN = quoted("client/docs/install.md", "export EMAD_SOCKET")
TUNING = "client/docs/evaluation.md", "## Tune the EMA length after the run"
PUSH = """
import sys, emad, numpy
with emad.Client() as client, client.trainer(sys.argv[1], {"w": numpy.zeros(4, "f4")}) as trainer:
    trainer.push(1, {"w": numpy.ones(4, "f4")}, wait=True)
emad.Client().view(sys.argv[1]).close()
"""
NETWORK = """
import emad, torch
c, loss = emad.Client(), 0.5
model = torch.nn.ModuleDict({name: torch.nn.Linear(2, 2) for name in ("embed", "lora_a", "head")})
"""
# It validates and saves all the time, until its input ends.
VALIDATING = """
import select, sys, warnings, emad.torch, torch
warnings.simplefilter("ignore", emad.DaemonWarning)
model = torch.nn.Linear(64, 64)
with emad.torch.ModelEMA(model, schedule="constant:decay=0", name="restarted", timeout=240) as ema:
    while not select.select([sys.stdin], [], [], 0)[0]:
        ema.update(model)
        ema.state_dict()
        ema.save("ema.safetensors")
        with ema.average_parameters(model):
            pass
    torch.nn.init.ones_(model.weight)
    ema.update(model)
    assert ema.ema.weight.eq(1).all()
"""
# Other examples have tests of their own in tests/python, which Alice runs against the service.
PLAIN_TESTS = (
    "c/test_c_pages.py::test_the_guide_trains_resumes_and_evaluates",
    "c/test_c_pages.py::test_the_loop_of_the_readme",
    "docs/test_pages.py::test_a_hand_written_ema_and_its_replacement_resume_from_each_other",
    "docs/test_migrating.py::test_the_subclass_for_detectors_loads_what_their_class_loads",
    "docs/test_pages.py::test_a_sharded_model_is_read_and_pushed_in_parts",
    "docs/test_pages.py::test_the_client_in_ten_messages_of_the_protocol_s_page_works",
    "files/test_hugging_face.py::test_inference_servers_get_each_average_by_the_manuals_line",
    "files/test_hugging_face.py::test_the_guide_s_lines_publish_for_engines",
)
FRAMEWORK_TESTS = (
    "integrations/test_framework_examples.py::test_the_example_runs",
    "integrations/test_framework_pages.py",
    "integrations/test_held_ema.py::test_the_recipe_runs_as_it_is_written_also_in_a_second_fit",
    "integrations/test_lightning_world.py::test_the_guide_s_file_and_the_late_start_run_as_typed",
    "integrations/test_lm_eval.py",
    "integrations/test_merged_checkpoints.py::test_lightning_loads_and_resumes_what_the_guides_command_writes",
    "integrations/test_own_tests.py::test_timm_averages_as_the_guide_says",
)
STACK_TESTS = "stacks/test_stacks.py::test_torchtitan[fsdp]", "stacks/test_stacks.py::test_megatron[2-replicas experts]"
HUB_TEST = "integrations/test_published_models.py::test_the_fine_tuning_guide_runs_as_typed"
IS_QUICK = "long" in os.environ.get("EMAD_TEST_WITHOUT", "").split(",")
TWO_NODES = """
import os, pathlib, sys, conftest, emad, test_torchrun as guide
guide.train(pathlib.Path.home(), guide.lines_of(guide.BY_HAND), os.environ, sys.argv[1])
assert emad.Client().status()["counters"]["chunks_received"] and emad.Client().view("run42/net").step == 5
"""
servers = []


def shell_of(host, user, text):
    folders = "client/python", "tests/python", "tests/python/support"
    variables = {
        "HOME": f"/var/{user}",
        "USER": user,
        "PATH": f"/var/{user}/bin:/usr/local/bin:/usr/bin:/bin",
        "PYTHONPATH": ":".join(f"{machine.ROOT}/{folder}" for folder in folders),
        "EMAD_LIBRARY": "/usr/local/lib/libemad.so.0",
        "OMP_NUM_THREADS": "1",
        "GLOO_SOCKET_IFNAME": "lo",
    }
    become = "setpriv", f"--reuid={user}", f"--regid={user}", "--init-groups"
    return *become, "env", *map("=".join, variables.items()), "sh", "-ec", f"cd\n{text}", "sh"


def by(host, user, text, *arguments, check=True):
    return host.run(*shell_of(host, user, text), *arguments, check=check)


def python(host, user, text, *arguments, before="", check=True):
    return by(host, user, f'{before}\npython3 -c "$@"', text, *arguments, check=check)


def logged(done):
    """The lines of a program's log, except the warning that this host's disks will not last."""
    return [line for line in done.stderr.splitlines() if not line.startswith("emad's state directory")]


def names(host, user, before=""):
    return by(host, user, f"{before}\nemactl list --quiet").stdout.split()


def alice_types(host, text, before="", check=True):
    """Runs a program in a new directory that has the guide's evaluate.py."""
    return python(host, "alice", text, before=f'{before}\ncd "$(mktemp -d)"; cp /var/evaluate.py .', check=check)


def alice_removes_her_runs(host):
    by(host, "alice", "emactl list --quiet | xargs -r emactl remove")
    assert not names(host, "alice")
    files = host.run("find", "/var/lib/emad", "-name", "*.safetensors").stdout.split()
    assert files and all("bob%net" in file for file in files), files


def configure_access(host, text):
    host.write("/etc/emad/emad.conf.d/access.conf", f"[access]\n{text}\n")
    host.run("systemctl", "restart", "emad")


def mount_the_checkout(host):
    """Virtual environments work only at their own path. If that is in root's home, an empty one takes its place."""
    for parent in reversed(Path(machine.ROOT).parents):
        if by(host, "alice", 'test -x "$1" || test ! -e "$1"', parent, check=False).returncode:
            host.run("mount", "-t", "tmpfs", "tmpfs", parent)
    host.run("mkdir", "-p", machine.ROOT)
    host.run("mount", "--bind", f"{host.folder}/checkout", machine.ROOT)


def prepare(host):
    """Creates the users. Returns whether they can run the tests' interpreter."""
    host.write("/usr/local/bin/python3", f'#!/bin/sh\nexec {sys.executable} "$@"\n')
    host.write("/usr/local/bin/sudo", machine.SUDO)
    host.write("/var/evaluate.py", test_pages.EVALUATE[1])
    host.run("chmod", "755", "/usr/local/bin/python3", "/usr/local/bin/sudo")
    host.run("systemd-sysusers")
    for user, groups in {"alice": "emad", "bob": "emad", "carol": ""}.items():
        host.run("useradd", "--create-home", f"--home-dir=/var/{user}", f"--groups={groups}", user)
    mount_the_checkout(host)
    warm = "import sys, emad, warm_python; print(warm_python.warm_python(), flush=True); sys.stdin.read()"
    servers.append(host.open(*shell_of(host, "alice", 'python3 -c "$1"'), warm))
    path = servers[0].stdout.readline().strip()
    return path and by(host, "alice", 'mkdir bin; ln -s "$1" bin/python3', path)


def a_job_keeps_its_daemon_when_the_service_is_enabled(host):
    text = PUSH + "print(flush=True); sys.stdin.read(); emad.Client().view('earlier').close()"
    with host.open(*shell_of(host, "bob", 'python3 -c "$1" earlier'), text) as job:
        assert job.stdout.readline()
        host.run("systemctl", "enable", "--now", "emad")
    assert job.returncode == 0


def the_list_says_how_to_reach_earlier_runs(host):
    assert not logged(python(host, "bob", PUSH, "bob/net"))
    listed = by(host, "bob", "emactl checkpoint; emactl list")
    assert "bob/net" in listed.stdout and "earlier" not in listed.stdout
    assert "earlier" in by(host, "bob", re.search("'(.*emactl list.*)'", listed.stderr)[1]).stdout
    assert "emactl list" not in by(host, "alice", "emactl list").stderr


def the_doctor_tells_a_new_user_how_to_be_admitted(host):
    assert "usermod -aG emad carol" in by(host, "carol", "emactl doctor").stdout


def the_examples_run_as_typed(host):
    for page, heading, before in [("README.md", "## Use", ""), *test_pages.RUN]:
        if (page, heading) == TUNING:
            continue
        blocks = [block for block in examples(page, heading) if block != test_pages.EVALUATE]
        done = alice_types(host, program(before, blocks))
        said = done.stdout + done.stderr
        assert "Warning" not in done.stderr and not missing_output(page, heading, said), (page, heading, said)
        alice_removes_her_runs(host)


def the_script_for_a_gpu_runs_on_the_cpu(host):
    ((_, script),) = examples("client/docs/gpu.md", "## Keep the EMA off the GPU")
    assert "DaemonWarning" not in alice_types(host, script.replace(".cuda()", "")).stderr
    assert "run42/net" in names(host, "alice")
    alice_removes_her_runs(host)


def the_distributed_examples_run(host):
    for script in ("ddp.py", "fsdp2.py"):
        launch = f"python3 -m torch.distributed.run --nproc_per_node=2 --master_port={free_port()}"
        by(host, "alice", f"{launch} {machine.ROOT}/client/examples/{script}")
        assert names(host, "alice")
        alice_removes_her_runs(host)


def a_local_and_a_remote_node_share_the_service(host):
    port, keys = free_port(), Path(host.folder, "authority")
    certificate, key = Authority(keys).sign("daemon")
    (keys / "trainer.token").write_text("t" * 32)
    (keys / "tokens").write_text(f"trainer {'t' * 32} push user=alice\n")
    host.write(
        "/etc/emad/emad.conf.d/network.conf",
        f"[network]\nlisten=tls+tcp://127.0.0.1:{port}\ntoken-file=/etc/emad/tokens\n"
        "tls-certificate=/etc/emad/daemon.crt\ntls-key=/etc/emad/daemon.key\n",
    )
    host.run("install", "-m640", "-gemad", certificate, key, keys / "tokens", "/etc/emad")
    host.run("install", "-m600", "-oalice", keys / "ca.crt", keys / "trainer.token", "/var/alice")
    host.run("systemctl", "restart", "emad")
    by(host, "alice", '/usr/local/bin/python3 -c "$@"', TWO_NODES, str(port))
    alice_removes_her_runs(host)


def alice_passes(host, environment, *tests):
    """Runs tests with an interpreter of tests/setup.sh. None of them may be skipped."""
    outer = os.environ | download_variables()
    interpreter = subprocess.check_output([f"{machine.ROOT}/tests/setup.sh", environment], env=outer, text=True).strip()
    for_downloads = [name for name in outer if re.search(r"(?i)^HF_HUB_|^SSL_CERT_|_proxy$", name)]
    command = [
        *(f"{name}={outer[name]}" for name in for_downloads),
        *("EMAD_TEST_SERVICE=1", "EMAD_TEST_HUB=1", "EMACTL=/usr/local/bin/emactl", f"BUILD={machine.BUILD}"),
        *(interpreter, "-m", "pytest", "-q", "-rs", "-p", "no:cacheprovider", f"--rootdir={machine.ROOT}"),
        *(f"{machine.ROOT}/tests/python/{test}" for test in tests),
    ]
    with host.open(*shell_of(host, "alice", 'env "$@"'), *command) as pytest:
        said = pytest.communicate()[0]
    assert pytest.returncode == 0 and "SKIPPED" not in said and "DaemonWarning" not in said, said
    alice_removes_her_runs(host)


def the_examples_with_tests_of_their_own_run(host):
    alice_passes(host, "python", *PLAIN_TESTS)


def a_slow_evaluator_gets_every_version(host):
    tests = "a_slow_evaluator_gets_each_version_and_the_training_does_not_wait", "a_pattern_follows_several_trainings"
    alice_passes(host, "python", *(f"scores/test_watch_all.py::test_{test}" for test in tests))


def the_examples_for_frameworks_run(host):
    alice_passes(host, "frameworks", *FRAMEWORK_TESTS)


def the_examples_for_torchtitan_and_megatron_run(host):
    return "it installs both" if IS_QUICK else alice_passes(host, "stacks", *STACK_TESTS)


def the_fine_tuning_guide_runs(host):
    return "it downloads a model" if IS_QUICK else alice_passes(host, "frameworks", HUB_TEST)


def the_stop_at_the_end_of_a_batch_job_does_no_harm(host):
    pid = host.property("MainPID")
    by(host, "alice", "emactl stop")
    assert host.property("MainPID") == pid


def the_c_examples_run_with_and_without_admission(host):
    (_, commands), *_ = examples("client/docs/c.md", "## Build")
    host.run("ldconfig")
    for user in ("alice", "carol"):
        done = by(host, user, f'cd "$(mktemp -d)"; ln -s {machine.ROOT}/client .\n{commands}')
        assert not missing_output("client/docs/c.md", "## Build", done.stdout), done
        assert done.stderr.count("does not admit") == (user == "carol")
    alice_removes_her_runs(host)


def an_owner_changes_her_run_and_another_user_cannot(host):
    headings = "## Without ModelEMA", "## Change profiles or the model"
    *blocks, imports = (block for heading in headings for block in examples("client/docs/profiles.md", heading))
    alice_types(host, program(NETWORK, [*blocks, ("sh", "emactl export run42/net -o net-ema.safetensors"), imports]))
    for user, command in (
        ("bob", "remove run42/net"),
        ("bob", "profile set run42/net more=swa"),
        ("alice", "checkpoint run42/net --keep"),
    ):
        assert by(host, user, f"emactl {command}", check=False).returncode == NO_PERMISSION, command
    host.run("sh", "-ec", "systemctl stop emad; systemctl start emad")  # The runs are only on disk now.
    alice_removes_her_runs(host)


def tuning_says_at_the_start_what_to_do_and_that_works(host):
    before, (trains, tunes) = test_pages.FIRST.partition("ema = ")[0], examples(*TUNING)
    assert alice_types(host, program(before, [trains])).stderr.count("cannot tune") == 1
    posthoc = "emactl posthoc run43/net --std 0.1 -o posthoc.safetensors"
    for block in (tunes, ("sh", posthoc), ("python", "import emad; emad.Client().tune('run43/net', len)")):
        said = alice_types(host, program("", [block]), check=False).stderr
        assert "cannot tune" in said and "Permission denied" not in said, said
    host.run("cp", "-r", re.search(r"a copy of (\S+),", said)[1], "/var/alice/copy")
    host.run("chown", "-R", "alice", "/var/alice/copy")
    alice_types(host, program("", [("sh", f"{tunes[1].strip()} --from ~/copy")]))
    alice_removes_her_runs(host)

    done = alice_types(host, program(before, [trains, tunes]), before=OWN)
    assert "cannot tune" not in done.stderr and not missing_output(*TUNING, done.stdout + done.stderr), done


def a_state_directory_without_effect_is_told_once(host):
    large = "export EMAD_STATE_DIR=/var/alice/large"
    (line,) = logged(python(host, "alice", PUSH, "void", before=large))
    assert "EMAD_STATE_DIR" in line and OWN.split()[1] in line
    assert by(host, "alice", f"{large}; emactl show void").stderr.splitlines() == [line]
    assert not logged(python(host, "alice", PUSH, "large", before=f"{large}; {OWN}"))
    assert names(host, "alice", f"{large}; {OWN}") == ["large"]
    by(host, "alice", f"{large}; {OWN}; emactl start; emactl stop; test -d large/checkpoints/large")
    alice_removes_her_runs(host)


def a_user_who_is_not_admitted_gets_a_daemon_of_her_own(host):
    for name, access in {"no-socket": "", "no-rights": "socket-mode=0666\npush-groups=emad\nread-groups=emad"}.items():
        configure_access(host, access)
        assert len(logged(python(host, "carol", PUSH, name))) == 1
        assert name in names(host, "carol") and names(host, "bob") == ["bob/net"]


def a_user_who_may_only_read_does_so_and_trains_with_a_daemon_of_her_own(host):
    configure_access(host, "socket-mode=0666\npush-groups=emad\nread-users=carol")
    assert not logged(python(host, "carol", "import emad; emad.Client().view('bob/net').close()"))
    for text in (PUSH, test_pages.TRAINED):
        assert python(host, "carol", text, "reader").stderr.count("does not admit") == 1
    assert names(host, "carol") == ["bob/net"] and {"reader", "run42/net"} < {*names(host, "carol", OWN)}


def a_user_who_may_only_push_keeps_the_service(host):
    configure_access(host, "read-users=bob")
    assert not logged(python(host, "alice", PUSH.rpartition("emad.Client()")[0], "unread"))
    assert "unread" in names(host, "bob")
    configure_access(host, "")


def restarts_do_not_end_a_job(host):
    def step():
        assert job.poll() is None
        shown = host.run("emactl", "--json", "show", "restarted", check=False).stdout
        return json.loads(shown or "{}").get("step") or 0

    with host.open(*shell_of(host, "alice", 'python3 -c "$1"'), VALIDATING) as job:
        for _ in range(10):
            before = step()
            host.wait("more steps", lambda before=before: step() > before + 1)
            host.run("systemctl", "restart", "emad")
    assert job.returncode == 0


def a_service_that_has_stopped_is_named_as_the_cause(host):
    text = "import sys, emad; c = emad.Client(); print(flush=True); sys.stdin.read(); c.list()"
    with host.open(*shell_of(host, "alice", 'python3 -c "$1" 2>&1'), text) as job:
        assert job.stdout.readline()
        host.run("systemctl", "stop", "emad")
        said = job.communicate()[0]
    host.run("systemctl", "start", "emad")
    assert "systemctl start emad" in said and "emactl start" not in said, said


def the_page_works_once_http_is_turned_on(host):
    assert "/etc/emad/emad.conf" in by(host, "alice", "emactl page", check=False).stderr
    port = f"[Socket]\nListenStream=\nListenStream=127.0.0.1:{free_port()}\n"
    host.write("/etc/systemd/system/emad-http.socket.d/port.conf", port)
    _, (_, activates), _ = examples("systemd/README.md", "## HTTP: metrics, a page, downloads")
    host.run("sh", "-ec", activates)
    url = by(host, "alice", "emactl page").stdout.strip()
    fetch = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read())"
    assert "bob/net" in python(host, "bob", fetch, f"{url}v1/models").stdout


def runs_are_private_until_the_guides_lines_share_them(host):
    steps = itertools.count(2)

    def load():
        """Only runs in memory have metrics, and an idle run leaves it after a minute."""
        python(host, "bob", PUSH.replace("push(1", f"push({next(steps)}"), "bob/net")

    load()
    url = by(host, "bob", "emactl page").stdout.strip()
    fetch = "import sys, urllib.request; print(urllib.request.urlopen(sys.argv[1]).read())"
    reads = "show bob/net", "history bob/net", "scores bob/net", "export bob/net -o $(mktemp -d)/net.safetensors"
    routes = "models/bob/net", "models/bob/net/ema.safetensors", "recent/bob/net", "runs/bob/net"
    ((_, team),) = examples("systemd/README.md", "## Share runs")
    for access, allowed in ("", {"bob"}), (team.replace("[access]", ""), {"bob", "alice"}):
        configure_access(host, access)
        for user in ("alice", "bob", "carol"):
            may = user in allowed
            for command in (*reads, "checkpoint bob/net") if user != "carol" else ():
                status = by(host, user, f"emactl {command}", check=False).returncode
                assert (status != NO_PERMISSION) == may, (access, user, command)
            for route in routes:
                done = python(host, user, fetch, f"{url}v1/{route}", check=False)
                assert done.returncode == 0 if may else "403" in done.stderr, (access, user, route)
            load()
            for route in ("metrics", "v1/models"):
                assert ("bob/net" in python(host, user, fetch, url + route, check=False).stdout) == may, (user, route)
            assert ("bob/net" in names(host, user)) == may
    configure_access(host, "")


TESTS = (
    a_job_keeps_its_daemon_when_the_service_is_enabled,
    the_list_says_how_to_reach_earlier_runs,
    the_doctor_tells_a_new_user_how_to_be_admitted,
    the_examples_run_as_typed,
    the_script_for_a_gpu_runs_on_the_cpu,
    the_distributed_examples_run,
    a_local_and_a_remote_node_share_the_service,
    the_examples_with_tests_of_their_own_run,
    a_slow_evaluator_gets_every_version,
    the_examples_for_frameworks_run,
    the_examples_for_torchtitan_and_megatron_run,
    the_fine_tuning_guide_runs,
    the_stop_at_the_end_of_a_batch_job_does_no_harm,
    the_c_examples_run_with_and_without_admission,
    an_owner_changes_her_run_and_another_user_cannot,
    tuning_says_at_the_start_what_to_do_and_that_works,
    a_state_directory_without_effect_is_told_once,
    a_user_who_is_not_admitted_gets_a_daemon_of_her_own,
    a_user_who_may_only_read_does_so_and_trains_with_a_daemon_of_her_own,
    a_user_who_may_only_push_keeps_the_service,
    restarts_do_not_end_a_job,
    a_service_that_has_stopped_is_named_as_the_cause,
    the_page_works_once_http_is_turned_on,
    runs_are_private_until_the_guides_lines_share_them,
)


if __name__ == "__main__":
    with machine.installed() as HOST:
        if not prepare(HOST):
            print(f"skipped: an ordinary user cannot read {machine.ROOT} or run {sys.executable}")
            sys.exit(77)
        STATUS = machine.run_all(HOST, TESTS)
    sys.exit(STATUS)

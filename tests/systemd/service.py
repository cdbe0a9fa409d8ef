#!/usr/bin/env python3
"""
The service under a real systemd, in namespaces of its own (host.sh): how it starts, what it may, how it comes back, what
it writes into the journal, and how it ends. Exit status 77, with a reason, where such namespaces cannot be made.

The tests build on each other and run in this order.
"""
import json
import os
import re
import socket
import sys
import time

import machine

NO_PERMISSION = 77
SLOTS = 3  # the default
MESSAGE_REGISTERED = "86f8190985db44ec839addf3e5814fac"  # daemon/core/common/event.h
MESSAGE_RELOADED = "3a44d9a5057547a1b4ab51d86cd7a996"


def the_user_is_made(host):
    host.run("systemd-sysusers", "emad.conf")
    host.run("systemd-tmpfiles", "--create", "emad.conf")
    assert "(emad)" in host.run("id", "emad").stdout
    assert host.run("stat", "-c", "%U:%a", "/var/lib/emad", "/etc/emad").stdout.split() == ["emad:700", "root:755"]


def the_preset_enables_the_service_alone(host):
    host.run("systemctl", "daemon-reload")
    units = ("emad.service", "emad@x.service", "emad-attach.socket", "emad-http.socket")
    host.run("systemctl", "preset", *units)
    states = host.run("systemctl", "is-enabled", *units, check=False)
    assert states.stdout.split() == ["enabled", "disabled", "disabled", "disabled"], states.stdout


def starts_and_says_what_it_is(host):
    host.run("systemctl", "start", "emad")
    assert host.property("ActiveState") == "active"
    assert host.property("StatusText") == "no models"
    assert host.property("WatchdogUSec") == "1min"
    assert host.property("FileDescriptorStoreMax") == "16384"
    assert host.ping()["pid"] == int(host.property("MainPID"))
    assert "no models" in host.status()


def runs_as_its_own_user_and_may_little(host):
    pid = host.property("MainPID")
    lines = host.run("cat", f"/proc/{pid}/status").stdout.splitlines()
    facts = dict(line.split(":\t", 1) for line in lines if ":\t" in line)
    uid = host.run("id", "-u", "emad").stdout.strip()
    assert facts["Uid"].split() == [uid] * 4, facts["Uid"]
    assert facts["NoNewPrivs"] == "1" and facts["Seccomp"] == "2"
    assert int(facts["CapEff"], 16) == 0 and int(facts["CapBnd"], 16) == 0
    sockets = host.run("stat", "-c", "%U:%G:%a", "/run/emad/emad.sock", "/run/emad/attach.sock").stdout.split()
    assert sockets == ["emad:emad:660"] * 2, sockets


def members_of_the_group_may_connect_and_others_not(host):
    host.run("useradd", "--no-create-home", "--groups", "emad", "trainer")
    host.run("useradd", "--no-create-home", "stranger")
    host.run("setpriv", "--reuid=trainer", "--regid=trainer", "--init-groups", "emactl", "ping")
    refused = host.run("setpriv", "--reuid=stranger", "--regid=stranger", "--init-groups", "emactl", "ping", check=False)
    assert refused.returncode == NO_PERMISSION, (refused.returncode, refused.stderr)


def the_doctor_sees_what_is_wrong(host):
    report = json.loads(host.run("emactl", "--json", "doctor").stdout)
    assert report["healthy"] and len(report["checks"]) == 17, report
    texts = {check["name"]: check["text"] for check in report["checks"]}
    assert texts["open files"].startswith(("files open in the daemon: ", "the daemon may run out of")), texts
    assert texts["state directory"].endswith("/var/lib/emad"), texts
    done = host.run(
        "setpriv", "--reuid=stranger", "--regid=stranger", "--init-groups", "emactl", "--quiet", "doctor", check=False,
    )
    assert done.returncode == 1 and "-> sudo usermod -aG emad stranger" in done.stdout, done.stdout + done.stderr


def train(host, model, steps):
    """A trainer of the integration tests pushes a few steps."""
    host.run(f"{host.folder}/test_stop", "--role", "trainer", "/tmp/progress", "0", "ipc:///run/emad/emad.sock", model,
             "1000", "0", "1", "1", str(steps), "1")


def entries(host, *matches):
    """The service's lines in the journal that match."""
    host.run("journalctl", "--sync")
    lines = host.run("journalctl", "-o", "json", "-u", "emad", *matches, check=False).stdout.splitlines()
    return [json.loads(line) for line in lines if line.startswith("{")]


def the_journal_tells_of_models(host):
    if host.run("systemctl", "is-active", "systemd-journald", check=False).returncode != 0:
        return "no journal in these namespaces"
    host.run("touch", "/tmp/progress")
    train(host, "run/a", 5)
    # A thread of its own writes the log, beside the answers.
    host.wait("a registration in the journal", lambda: entries(host, f"MESSAGE_ID={MESSAGE_REGISTERED}"))
    (entry,) = entries(host, f"MESSAGE_ID={MESSAGE_REGISTERED}")
    assert entry["EMAD_MODEL"] == "run/a" and int(entry["EMAD_CLIENT_PID"]) > 0 and entry["PRIORITY"] == "5", entry
    assert entry["MESSAGE"].startswith("run/a: rank 0 of 1 registered"), entry
    assert "EMAD_STEP" not in entry
    train(host, "run/a", 9)
    host.wait("a warning in the journal", lambda: entries(host, "EMAD_MODEL=run/a", "PRIORITY=4"))
    behind = entries(host, "EMAD_MODEL=run/a", "PRIORITY=4")[0]
    registered = entries(host, f"MESSAGE_ID={MESSAGE_REGISTERED}")[-1]
    assert registered["EMAD_STEP"] == "5", registered
    assert behind["EMAD_STEP"] == "1" and behind["PRIORITY"] == "4", behind
    host.run("journalctl", "--update-catalog")
    explained = host.run("journalctl", "-x", "-u", "emad", f"MESSAGE_ID={MESSAGE_REGISTERED}").stdout
    assert "A trainer has registered run/a" in explained, explained
    host.run("systemctl", "reload", "emad")
    host.wait("a reload in the journal", lambda: entries(host, f"MESSAGE_ID={MESSAGE_RELOADED}"))
    return None


def comes_back_when_it_is_killed(host):
    before, pid = host.restarts(), host.property("MainPID")
    for number in ("KILL", "SEGV", "ABRT"):
        host.run("systemctl", "kill", f"--signal={number}", "emad")
        host.wait("a restart", lambda: host.restarts() > before and host.property("ActiveState") == "active")
        before = host.restarts()
        assert host.property("MainPID") != pid
        pid = host.property("MainPID")
        assert host.ping()["pid"] == int(pid)


def stored(host):
    """How many segments the service manager keeps."""
    return int(host.property("NFileDescriptorStore"))


def of_models(host):
    """How many segments the present models have without trainers."""
    return (1 + SLOTS) * len(host.run("emactl", "--json", "list").stdout.splitlines())


def segments_are_stored_while_their_model_is_there(host):
    before = stored(host)
    assert before == of_models(host)
    host.run("touch", "/tmp/progress")
    train(host, "run/stored", 5)
    host.wait("storing", lambda: stored(host) == before + 1 + SLOTS)
    train(host, "run/stored-too", 5)
    host.wait("storing", lambda: stored(host) == before + 2 * (1 + SLOTS))
    host.run("emactl", "remove", "run/stored-too")
    host.wait("removing", lambda: stored(host) == before + 1 + SLOTS)
    names = host.run("bash", "-c", "ls -l /proc/1/fd | grep -c 'memfd:emad:run/stored '").stdout.strip()
    assert names == str(1 + SLOTS), names


def were_handed_back(host, count):
    """Whether the journal says that the last start found `count` segments."""
    told = [entry["MESSAGE"] for entry in entries(host, "--grep", "segments of the previous daemon")]
    return (
        told
        and told[-1].startswith(f"recovering EMAs: found {count} shared memory segments of the previous daemon (")
        and told[-1].endswith(f": {count} kept by the service manager, 0 files")
    )


def segments_are_handed_back_after_a_restart(host):
    has_journal = host.run("systemctl", "is-active", "systemd-journald", check=False).returncode == 0
    for restart in ("kill", "restart"):
        train(host, "run/stored", 9 if restart == "kill" else 12)
        host.wait("storing", lambda: stored(host) == of_models(host))
        count, before, pid = stored(host), host.restarts(), host.property("MainPID")
        assert count >= 1 + SLOTS
        if restart == "kill":
            host.run("systemctl", "kill", "--signal=KILL", "emad")
            host.wait("a restart", lambda: host.restarts() > before and host.property("ActiveState") == "active")
        else:
            host.run("systemctl", "restart", "emad")
        assert host.property("MainPID") != pid
        if has_journal:
            host.wait(f"a start with {count} segments", lambda: were_handed_back(host, count))
        # The service manager lets go of segments that no model has.
        host.wait("settling", lambda: stored(host) == of_models(host))
    host.run("emactl", "remove", "run/stored", check=False)
    host.wait("removing", lambda: stored(host) == of_models(host))


def restarts_on_request(host):
    pid = host.property("MainPID")
    host.run("systemctl", "restart", "emad")
    assert host.ping()["pid"] == int(host.property("MainPID")) != int(pid)
    assert host.property("Result") == "success"


def is_killed_and_comes_back_when_it_hangs_and_not_otherwise(host):
    for seconds in (2, 10, 50):  # a busy machine may be too slow for a short watchdog
        host.write("/etc/systemd/system/emad.service.d/watchdog.conf", f"[Service]\nWatchdogSec={seconds}s\n")
        host.run("systemctl", "daemon-reload")
        host.run("systemctl", "restart", "emad")
        before, pid = host.restarts(), host.property("MainPID")
        time.sleep(2.5 * seconds)  # the watchdog must not restart the service in this time
        if (host.restarts(), host.property("MainPID")) == (before, pid):
            break
    assert (host.restarts(), host.property("MainPID")) == (before, pid)
    host.run("kill", "-STOP", pid)
    host.wait("a watchdog's restart", lambda: host.restarts() > before and host.property("ActiveState") == "active")
    assert host.ping()["pid"] != int(pid)
    host.run("rm", "-r", "/etc/systemd/system/emad.service.d")
    host.run("systemctl", "daemon-reload")


def a_wrong_setting_is_said_once_and_not_tried_again(host):
    host.run("systemctl", "stop", "emad")
    host.write("/etc/emad/emad.conf", "[limits]\nslots=1\n")
    assert host.run("systemctl", "start", "emad", check=False).returncode != 0
    before = host.restarts()
    assert host.property("ExecMainStatus") == "78"
    time.sleep(2)  # seven times as long as systemd waits before it restarts the service after other failures
    assert (host.property("ActiveState"), host.property("ExecMainStatus")) == ("failed", "78")
    assert host.restarts() == before
    host.write("/etc/emad/emad.conf", "[limits]\nslots=4\n")
    host.run("systemctl", "start", "emad")
    assert host.ping()
    host.run("rm", "/etc/emad/emad.conf")
    host.run("systemctl", "restart", "emad")


def its_status_line_tells_of_models_and_checkpoints(host):
    host.run("touch", "/tmp/progress")
    train(host, "run/status", 5)
    host.run("emactl", "checkpoint")
    # The thread that writes checkpoints has a lower priority than the others.
    nice = host.run("ps", "-L", "-o", "ni=", "-p", host.property("MainPID")).stdout.split()
    assert nice.count("10") == 1 and nice.count("0") == len(nice) - 1
    # The line is renewed every five seconds.
    host.wait("a line", lambda: re.search(
        r"[0-9]+ models?, step [0-9]+, lag [0-9]+, [0-9.]+ [MG]iB, checkpoint [0-9]+ s ago", host.property("StatusText")))
    host.wait("one line", lambda: host.property("StatusText") in host.status())  # the line may change between the two questions
    shown = json.loads(host.run("emactl", "--json", "status").stdout)["checkpoint"]
    assert shown["failures"] == 0 and shown["written_us"] > 0
    assert "last checkpoint" in host.run("emactl", "status").stdout


def instances_live_beside_it(host):
    host.write("/etc/emad/job8.conf", "[daemon]\nworkers=3\n")
    host.run("systemctl", "start", "emad@job7", "emad@job8")
    pids = {host.ping(directory)["pid"] for directory in ("/run/emad", "/run/emad-job7", "/run/emad-job8")}
    assert len(pids) == 3
    status = host.run("emactl", "--json", "--socket", "ipc:///run/emad-job8/emad.sock", "status").stdout
    assert json.loads(status)["workers"] == 3
    assert host.run("stat", "-c", "%U", "/var/lib/emad/job7").stdout.strip() == "emad"
    host.run("systemctl", "stop", "emad@job7", "emad@job8")
    host.run("test", "!", "-e", "/run/emad-job7")
    host.ping()


def its_attach_socket_can_be_the_service_managers(host):
    host.run("systemctl", "stop", "emad")
    host.run("systemctl", "start", "emad-attach.socket")
    host.run("systemctl", "start", "emad")
    assert host.run("readlink", "/run/emad/attach.sock").stdout.strip() == "/run/emad-attach.sock"
    host.run("touch", "/tmp/progress")
    train(host, "run/b", 3)
    before = host.restarts()
    host.run("systemctl", "kill", "--signal=KILL", "emad")
    host.wait("a restart", lambda: host.restarts() > before and host.property("ActiveState") == "active")
    train(host, "run/b", 3)
    host.run("systemctl", "stop", "emad")
    host.run("test", "-S", "/run/emad-attach.sock")
    host.run("systemctl", "stop", "emad-attach.socket")
    host.run("test", "!", "-e", "/run/emad-attach.sock")
    host.run("systemctl", "start", "emad")
    assert host.run("stat", "-c", "%F", "/run/emad/attach.sock").stdout.strip() == "socket"


def its_http_port_can_be_the_service_managers(host):
    # This test holds the port until its end, so that nobody else gets it. With SO_REUSEADDR systemd can listen there all the same.
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind(("127.0.0.1", 0))
    port = held.getsockname()[1]
    settings = "/run/systemd/system/emad-http.socket.d/port.conf"
    host.run("mkdir", "-p", os.path.dirname(settings))
    host.run("sh", "-c", f"printf '[Socket]\nListenStream=\nListenStream=127.0.0.1:{port}\n' >{settings}")
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "stop", "emad")
    host.run("systemctl", "start", "emad-http.socket")
    # The request itself starts the service.
    ask = "import urllib.request as u; print(u.urlopen('http://127.0.0.1:%d/%s', timeout=240).read())"
    assert "alive" in host.run("python3", "-c", ask % (port, "healthz")).stdout
    host.wait("readiness", lambda: host.run("python3", "-c", ask % (port, "readyz"), check=False).returncode == 0)
    assert host.property("ActiveState") == "active"
    host.run("systemctl", "stop", "emad-http.socket", "emad")
    held.close()
    host.run("rm", settings)
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "start", "emad")


def override(host, *lines):
    """Starts the service anew with more lines in [Service]."""
    host.run("systemctl", "stop", "emad")
    host.write("/etc/systemd/system/emad.service.d/test.conf", "\n".join(["[Service]", *lines, ""]))
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "start", "emad")


def works_without_the_variables_that_systemd_239_lacks(host):
    override(host, "UnsetEnvironment=SYSTEMD_EXEC_PID RUNTIME_DIRECTORY STATE_DIRECTORY")
    assert json.loads(host.run("emactl", "--json", "status").stdout)["state_dir"] == "/var/lib/emad"
    train(host, "run/older", 5)
    host.wait("storing", lambda: stored(host) == 1 + SLOTS)


def a_missing_or_full_fd_store_is_logged(host):
    for count, message in ((0, "loses all EMA updates"), (2, "can keep no more files")):
        override(host, f"FileDescriptorStoreMax={count}", "StandardError=truncate:/run/emad.log")
        if count:
            train(host, "run/unstored", 5)
        host.wait(message, lambda message=message: message in host.run("cat", "/run/emad.log").stdout)
    override(host)


def stops_in_order(host):
    begun = time.monotonic()
    host.run("systemctl", "stop", "emad")
    print(f"stopped in {time.monotonic() - begun:.2f} s")
    assert host.property("ActiveState") == "inactive" and host.property("Result") == "success"
    assert host.property("ExecMainStatus") == "0"
    host.run("test", "!", "-e", "/run/emad")


def systemd_has_nothing_to_complain_of(host):
    done = host.run("systemd-analyze", "verify", "emad.service", "emad@x.service", "emad-attach.socket",
                    "emad-http.socket")
    complaints = [line for line in (done.stdout + done.stderr).splitlines() if "emad" in line]
    assert not complaints, complaints
    for unit in ("emad.service", "emad@x.service"):
        host.run("systemd-analyze", "security", "--offline=true", "--threshold=15",
                 "/usr/local/lib/systemd/system/" + unit.replace("@x", "@"))


TESTS = (
    the_user_is_made, the_preset_enables_the_service_alone, starts_and_says_what_it_is,
    runs_as_its_own_user_and_may_little, members_of_the_group_may_connect_and_others_not,
    the_doctor_sees_what_is_wrong, the_journal_tells_of_models,
    segments_are_stored_while_their_model_is_there, segments_are_handed_back_after_a_restart,
    comes_back_when_it_is_killed, restarts_on_request, is_killed_and_comes_back_when_it_hangs_and_not_otherwise,
    a_wrong_setting_is_said_once_and_not_tried_again, its_status_line_tells_of_models_and_checkpoints,
    instances_live_beside_it, its_attach_socket_can_be_the_service_managers, its_http_port_can_be_the_service_managers,
    works_without_the_variables_that_systemd_239_lacks, a_missing_or_full_fd_store_is_logged,
    stops_in_order, systemd_has_nothing_to_complain_of,
)


if __name__ == "__main__":
    with machine.installed("test_stop") as HOST:
        STATUS = machine.run_all(HOST, TESTS)
    sys.exit(STATUS)

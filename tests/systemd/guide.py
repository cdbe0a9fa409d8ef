#!/usr/bin/env python3
"""
What the README and the operator guide have people type on one host, typed under a systemd of its own (host.sh): from the
installation to the removal, with and without root. Exit status 77, with a reason, where there can be no such host.

The steps build on each other and run in this order. hosts.py has the section on other machines.
"""

import re
import sys

import machine
from pages import examples, quoted

# They log users in. A host of the tests has none by itself.
LOGIN_UNITS = (
    "dbus.service",
    "dbus.socket",
    "polkit.service",
    "systemd-logind.service",
    "user@.service",
    "user-runtime-dir@.service",
    "user.slice",
)


def typed(page, heading):
    """The first commands of a section."""
    return next(text for language, text in examples(page, heading) if language == "sh")


def in_checkout(host, text):
    return f"cd {host.folder}/checkout\nexport BUILD={machine.BUILD}\n{text}"


def by_alice(host, text):
    """Commands of an ordinary user who logs in for them."""
    return host.run(
        "systemd-run",
        "--quiet",
        "--pipe",
        "--wait",
        "--uid=alice",
        "--property=PAMName=login",
        "sh",
        "-ec",
        text,
    ).stdout


def users_log_in(host):
    host.write("/usr/local/bin/sudo", machine.SUDO)
    host.run("chmod", "755", "/usr/local/bin/sudo")
    host.run("useradd", "--create-home", "--home-dir=/var/alice", "alice")
    host.run("cp", *(f"/lib/systemd/system/{unit}" for unit in LOGIN_UNITS), "/etc/systemd/system/")
    host.run("systemctl", "daemon-reload")
    host.run("systemctl", "start", "dbus.socket", "systemd-logind")
    by_alice(host, "systemctl --user show-environment")


def the_guide_begins_with_a_running_and_enabled_service(host):
    def without_figures(text):
        return re.sub(r"[\d.]+( [mu]?s\b)?", "N", text)

    commands = typed("README.md", "## Run it as a service") + typed("systemd/README.md", "## Start the service")
    said = host.run("sh", "-ec", "USER=alice\n" + in_checkout(host, commands)).stdout
    with open(f"{machine.ROOT}/systemd/README.md") as page:
        shown = re.search(r"print:\n\n```\n(.*?)```", page.read(), re.S)[1]
    assert without_figures(said).endswith(without_figures(shown)), said
    assert host.property("ActiveState") == "active" and "emad 0" in by_alice(host, "emactl ping")


def a_daemon_for_everybody_is_installed(host):
    host.run("sh", "-ec", "USER=alice\n" + in_checkout(host, typed("README.md", "## Run it as a service")))
    assert "emad 0" in by_alice(host, "emactl ping")
    said = host.run("sh", "-ec", "HOME=/var/alice\n" + in_checkout(host, typed("README.md", "## Use it from C"))).stdout
    assert "weight" in said and "examples/c" in host.run("emactl", "list").stdout, said
    assert "examples/c" not in by_alice(host, "emactl list")  # root has trained it


def settings_are_checked_and_applied(host):
    host.run("sh", "-ec", typed("systemd/README.md", "## Settings"))


def a_daemon_without_systemd_keeps_its_memory_in_files(host):
    host.run("systemctl", "stop", "emad")
    starts, frees = (quoted("systemd/README.md", words) for words in ("emad --segments-dir", "rm -r /dev/shm"))
    daemon = host.open("sh", "-c", f"exec {starts}")
    try:
        host.wait("an answer", lambda: host.run("emactl", "ping", check=False).returncode == 0)
        host.run("test", "-d", "/dev/shm/emad")
    finally:
        host.run("pkill", "-x", "emad")
        daemon.communicate(timeout=machine.WAIT_SECONDS)
    host.run("sh", "-ec", frees)


def nothing_is_left_when_it_is_removed(host):
    host.run("systemctl", "start", "emad")
    host.run("umount", "/var/lib/emad")  # which a test's host has on a disk of its own
    host.run("sh", "-ec", in_checkout(host, typed("systemd/README.md", "## Remove it")))
    host.run("sh", "-ec", quoted("systemd/README.md", "sudo rm -r"))
    left = host.run("find", "/usr/local", "/etc", "/var/lib", "/run", "-name", "*emad*").stdout
    assert not left, left
    assert (
        not host.run("getent", "passwd", "emad", check=False).stdout
        + host.run("getent", "group", "emad", check=False).stdout
    )


def a_user_installs_and_removes_a_service_without_root(host):
    if not by_alice(host, f"test ! -r {host.folder}/checkout/Makefile || echo readable"):
        return f"an ordinary user cannot read {machine.ROOT}"
    by_alice(host, in_checkout(host, typed("systemd/README.md", "## For yourself, without root")))
    assert "emad 0" in by_alice(host, "~/.local/bin/emactl ping")
    assert by_alice(host, "systemctl --user is-active emad; loginctl show-user --value -p Linger alice").split() == [
        "active",
        "yes",
    ]
    _, (_, removes) = examples("systemd/README.md", "## Remove it")
    by_alice(host, in_checkout(host, removes))
    by_alice(host, quoted("systemd/README.md", "rm -r ~/"))
    left = by_alice(host, "find ~ -name '*emad*'")
    assert not left, left
    return None


TESTS = (
    users_log_in,
    the_guide_begins_with_a_running_and_enabled_service,
    a_daemon_for_everybody_is_installed,
    settings_are_checked_and_applied,
    a_daemon_without_systemd_keeps_its_memory_in_files,
    nothing_is_left_when_it_is_removed,
    a_user_installs_and_removes_a_service_without_root,
)


if __name__ == "__main__":
    with machine.installed(with_emad=False) as HOST:
        STATUS = machine.run_all(HOST, TESTS)
    sys.exit(STATUS)

#!/usr/bin/env python3
"""
What `make install` puts where: everything in its place, units that systemd accepts and that protect the host, and
nothing left of it after `make uninstall`. A check whose tool is not installed is a skipped test.
"""
import os
import re
import shutil
import subprocess
import sys
import tempfile

sys.path.append(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
from run_suite import run_suite

ROOT = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
BUILD = os.environ.get("BUILD", "release")
PREFIX = "/opt/averages"
UNITS = ("emad.service", "emad@.service", "emad-attach.socket", "emad-http.socket")
EXPOSURE_MAX = 15  # tenths
# Outside of PREFIX, and left there: an operator's own changes are in it.
SETTINGS = "etc/emad/emad.conf"
with open(os.path.join(ROOT, "client/python/emad/__init__.py"), encoding="utf-8") as package:
    VERSION = re.search(r'^__version__ = "(.*)"$', package.read(), re.M).group(1)
PAGES = (
    "README.md", "client/demo/accuracy.png", "daemon/README.md", "systemd/README.md", "tests/README.md", "tests/bench/RESULTS.md",
    *(
        f"client/{folder}/{name}" for folder in ("docs", "examples") for name in os.listdir(os.path.join(ROOT, "client", folder))
        if name.endswith((".md", ".png", ".py", ".c"))
    ),
    "proto/PROTOCOL.md", "proto/SCHEDULES.md", ".github/CONTRIBUTING.md",
    *(f"systemd/jobs/{name}" for name in os.listdir(os.path.join(ROOT, "systemd/jobs"))),
)
FILES = {
    "bin/emad": 0o755,
    "bin/emactl": 0o755,
    "include/emad.h": 0o644,
    "lib/libemad.so": None,
    "lib/libemad.so.0": None,
    f"lib/libemad.so.{VERSION}": 0o644,
    "lib/pkgconfig/emad.pc": 0o644,
    "lib/systemd/catalog/emad.catalog": 0o644,
    "lib/systemd/system-preset/50-emad.preset": 0o644,
    "lib/sysusers.d/emad.conf": 0o644,
    "lib/tmpfiles.d/emad.conf": 0o644,
    "share/bash-completion/completions/emactl": 0o644,
    "share/doc/emad/LICENSE": 0o644,
    **{f"share/doc/emad/{page}": 0o644 for page in PAGES},
    "share/doc/emad/emad.rules.yml": 0o644,
    "share/doc/emad/grafana.json": 0o644,
    "share/fish/vendor_completions.d/emactl.fish": 0o644,
    "share/man/man1/emactl.1": 0o644,
    "share/man/man3/libemad.3": 0o644,
    "share/man/man5/emad.conf.5": 0o644,
    "share/man/man7/emad-protocol.7": 0o644,
    "share/man/man8/emad.8": 0o644,
    "share/systemd/user/emad.service": 0o644,
    "share/zsh/site-functions/_emactl": 0o644,
    **{f"lib/systemd/system/{unit}": 0o644 for unit in UNITS},
}
# Files that an ordinary user's installation does without.
FOR_THE_SYSTEM = ("lib/systemd/", "lib/sysusers.d/", "lib/tmpfiles.d/")
ORDINARY_USER = "nobody"


def make(target, destination):
    environment = {name: value for name, value in os.environ.items() if not name.startswith("MAKE") and name != "MFLAGS"}
    subprocess.run(
        ["make", "-s", "--no-print-directory", target, f"BUILD={BUILD}", f"PREFIX={PREFIX}", f"DESTDIR={destination}"],
        cwd=ROOT, check=True, env=environment, stdin=subprocess.DEVNULL,
    )


def by_somebody(user, home, *command):
    """Runs a command as a user who has this home."""
    command = ("env", f"HOME={home}", f"XDG_RUNTIME_DIR={home}", *command)
    if os.getuid() == 0 and user != "root":
        command = ("runuser", "-u", user, "--", *command)
    kept = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "MFLAGS", "XDG_"))}
    return subprocess.run(
        command, cwd=ROOT, check=False, env=kept, stdin=subprocess.DEVNULL, capture_output=True, text=True,
    )


def listing(destination):
    return sorted(
        os.path.relpath(os.path.join(folder, name), destination)
        for folder, folders, names in os.walk(destination) for name in folders + names
    )


def unit_path(destination, unit):
    return f"{destination}{PREFIX}/lib/systemd/system/{unit}"


def unit_text(destination, unit):
    with open(unit_path(destination, unit), encoding="utf-8") as file:
        return file.read()


def puts_every_file_in_its_place(destination):
    os.umask(0o022)
    make("install", destination)
    there = {path for path in listing(destination) if not os.path.isdir(os.path.join(destination, path))}
    assert there == {PREFIX[1:] + "/" + path for path in FILES} | {SETTINGS}, there
    for path, mode in FILES.items():
        facts = os.lstat(f"{destination}{PREFIX}/{path}")
        assert mode is None or facts.st_mode & 0o7777 == mode, f"{path}: {facts.st_mode:o}"
    link = os.path.realpath(f"{destination}{PREFIX}/lib/libemad.so")
    assert link.endswith(f"/libemad.so.{VERSION}"), link


def fills_in_every_path(destination):
    for path in FILES:
        if path.endswith((".service", ".socket", ".pc", ".conf", ".preset")):
            with open(f"{destination}{PREFIX}/{path}", encoding="utf-8") as file:
                text = "".join(line for line in file if not line.startswith("#"))
            assert not re.search(r"@[A-Za-z]+@", text), f"{path}: {text}"
            assert destination not in text, path
    assert f"\nExecStart={PREFIX}/bin/emad\n" in unit_text(destination, "emad.service")


def instances_are_protected_like_the_service(destination):
    """The unit of instances differs from the service's in descriptions and paths alone."""
    own = ("#", "Description=", "ExecStart=", "ExecReload=", "RuntimeDirectory=", "StateDirectory=", "Environment=EMAD_UNIT_")
    texts = [
        [line for line in unit_text(destination, unit).splitlines() if line and not line.startswith(own)]
        for unit in UNITS[:2]
    ]
    assert texts[0] == texts[1] and "User=emad" in texts[0], texts


def the_unit_allows_every_socket_that_the_daemon_opens(destination):
    opened = set()
    for folder, _, names in os.walk(os.path.join(ROOT, "daemon")):
        for name in names:
            if name.endswith(".c"):
                with open(os.path.join(folder, name), encoding="utf-8") as source:
                    opened.update(re.findall(r"\bsocket\((AF_\w+)", source.read()))
    allowed = re.search(r"^RestrictAddressFamilies=(.*)$", unit_text(destination, "emad.service"), re.M)[1].split()
    assert opened and opened <= set(allowed), sorted(opened - set(allowed))


def systemd_accepts_the_units(destination):
    if not shutil.which("systemd-analyze"):
        return "systemd-analyze is not installed"
    with tempfile.TemporaryDirectory() as folder:
        for unit in UNITS:
            with open(os.path.join(folder, unit), "w", encoding="utf-8") as file:
                file.write(unit_text(destination, unit).replace(PREFIX, destination + PREFIX))
        done = subprocess.run(
            ["systemd-analyze", "verify", *(os.path.join(folder, unit) for unit in UNITS)],
            capture_output=True, text=True, check=False,
        )
    # systemd-analyze also judges units of this machine that are related to ours.
    lines = [line for line in done.stderr.splitlines() if folder in line or "emad" in line]
    assert not lines, lines
    return None


def the_units_expose_little(destination):
    if not shutil.which("systemd-analyze"):
        return "systemd-analyze is not installed"
    for unit in UNITS[:2]:
        done = subprocess.run(
            ["systemd-analyze", "security", "--offline=true", f"--threshold={EXPOSURE_MAX}",
             unit_path(destination, unit)],
            capture_output=True, text=True, check=False,
        )
        print(f"{unit}: {done.stdout.splitlines()[-1] if done.stdout else done.stderr}")
        assert done.returncode == 0, done.stdout + done.stderr
    return None


def the_catalogue_explains_every_id(destination):
    with open(os.path.join(ROOT, "daemon/core/common/event.h"), encoding="utf-8") as file:
        known = re.findall(r'^\s*X\(\w+, "([0-9a-f]{32})"', file.read(), re.M)
    with open(f"{destination}{PREFIX}/lib/systemd/catalog/emad.catalog", encoding="utf-8") as file:
        explained = re.findall(r"^-- ([0-9a-f]{32})\nSubject: .+\nDefined-By: emad\n\n.", file.read(), re.M)
    assert known and known == explained, (known, explained)


def users_are_made_by_systemd(destination):
    if not shutil.which("systemd-sysusers"):
        return "systemd-sysusers is not installed"
    with tempfile.TemporaryDirectory() as root:
        os.mkdir(f"{root}/etc")
        subprocess.run(
            ["systemd-sysusers", f"--root={root}", f"{destination}{PREFIX}/lib/sysusers.d/emad.conf"],
            check=True, capture_output=True,
        )
        with open(f"{root}/etc/passwd", encoding="utf-8") as file:
            users = file.read()
        with open(f"{root}/etc/group", encoding="utf-8") as file:
            groups = file.read()
    assert users.startswith("emad:") and users.endswith(":/usr/sbin/nologin\n") and groups.startswith("emad:"), users
    return None


def installs_for_one_user(user):
    with tempfile.TemporaryDirectory() as home:
        if os.getuid() == 0:
            shutil.chown(home, user)
        if by_somebody(user, home, "test", "-r", "Makefile").returncode:
            return f"{user} cannot read {ROOT}"
        make_for_one = ("make", "-s", "--no-print-directory", f"BUILD={BUILD}", f"PREFIX={home}/.local")
        done = by_somebody(user, home, *make_for_one, "install")
        assert done.returncode == 0 and not done.stderr, done.stderr
        # ccache, if it is the compiler, keeps files of its own there.
        there = {path for path in listing(home) if not os.path.isdir(os.path.join(home, path)) and "ccache" not in path}
        own = {".local/" + path for path in FILES if not path.startswith(FOR_THE_SYSTEM)}
        assert there == own | {".config/emad/emad.conf", ".local/share/doc/emad/folders"}, there
        done = by_somebody(user, home, f"{home}/.local/bin/emactl", "--version")
        assert VERSION in done.stdout, done
        if shutil.which("systemd-analyze"):
            done = by_somebody(user, home, "systemd-analyze", "--user", "verify", f"{home}/.local/share/systemd/user/emad.service")
            assert "emad" not in done.stderr, done.stderr
        done = by_somebody(user, home, *make_for_one, "uninstall")
        left = [path for path in listing(home) if path.startswith(".local")]
        assert done.returncode == 0 and not left, (done, left)
    return None


def an_ordinary_user_installs_without_root(_):
    return installs_for_one_user(ORDINARY_USER)


def root_installs_below_its_home_for_itself_alone(_):
    return installs_for_one_user("root") if os.getuid() == 0 else "this is not root"


def uninstall_takes_away_exactly_what_install_has_put_there(destination):
    foreign = f"{destination}{PREFIX}/lib/systemd/system/other.service"
    with open(foreign, "w", encoding="utf-8"):
        pass
    make("uninstall", destination)
    left = [path for path in listing(destination) if not path.startswith("etc")]
    assert [path for path in left if path.endswith((".service", "emad", ".h"))] == [
        os.path.relpath(foreign, destination)
    ], left
    os.remove(foreign)
    with open(f"{destination}/{SETTINGS}", "a", encoding="utf-8") as file:
        file.write("# mine\n")
    make("install", destination)
    make("uninstall", destination)
    assert listing(destination) == ["etc", "etc/emad", SETTINGS], listing(destination)
    with open(f"{destination}/{SETTINGS}", encoding="utf-8") as file:
        assert file.read().endswith("# mine\n")


TESTS = (
    puts_every_file_in_its_place, fills_in_every_path, instances_are_protected_like_the_service,
    the_unit_allows_every_socket_that_the_daemon_opens, systemd_accepts_the_units, the_units_expose_little, the_catalogue_explains_every_id, users_are_made_by_systemd,
    an_ordinary_user_installs_without_root, root_installs_below_its_home_for_itself_alone, uninstall_takes_away_exactly_what_install_has_put_there,
)


def main():
    with tempfile.TemporaryDirectory(prefix="emad-install-") as destination:
        sys.exit(run_suite(TESTS, destination))


if __name__ == "__main__":
    main()

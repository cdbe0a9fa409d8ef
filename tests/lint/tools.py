#!/usr/bin/env python3
"""
What other people's checkers say: ruff, mypy, shellcheck, cppcheck, clang-format, clang-tidy, and systemd-analyze about the unit file. A checker
that is not installed is a skipped test. cppcheck takes so long that it sees only what has changed in the day before the commit,
and of that no more than SLOW_FILES_MAX files, which follow from the seed, unless EMAD_TEST_ALL=1 (`make lint`) asks for all.
.ruff.toml says which Python files are too old for ruff's other rules and for mypy. Clang's tools run in `make lint`, on new C files.
"""
import os
import random
import re
import shutil
import subprocess
import sys
import tempfile

import lint

with open(os.path.join(lint.ROOT, ".ruff.toml"), encoding="utf-8") as settings:
    OLDER_PYTHON = set(re.findall(r'"([\w/]+\.py)"', settings.read()))
OLDER_C = lint.older_paths("4cbaaf96")


def output_of(command, folder):
    """The lines that a checker prints. If it fails without a word, its exit status."""
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False, stdin=subprocess.DEVNULL)
    lines = [line for line in (done.stdout + done.stderr).splitlines() if line.strip()]
    if done.returncode and not lines:
        lines = [f"{command[0]}: exit status {done.returncode}"]
    return lines


def materialise(files, folder):
    for path, text in files.items():
        os.makedirs(os.path.join(folder, os.path.dirname(path)), exist_ok=True)
        with open(os.path.join(folder, path), "w", encoding="utf-8") as file:
            file.write(text)


def python_command(module, *arguments):
    for python in (sys.executable, "/usr/bin/python3"):
        if subprocess.run([python, "-c", f"import {module}"], capture_output=True, check=False).returncode == 0:
            return [python, "-m", module, *arguments]
    return None


def shellcheck_command():
    return ["shellcheck", "--severity=style"] if shutil.which("shellcheck") else None


def cppcheck_command():
    # Each version of cppcheck has false alarms of its own. As with ruff and mypy, one version counts: Debian 12's.
    if not shutil.which("cppcheck") or "2.10" not in subprocess.check_output(["cppcheck", "--version"], text=True):
        return None
    return [
        "cppcheck", "-q", "-j2", "--std=c11", "--enable=warning,portability", "--inline-suppr", "--error-exitcode=1",
        "--max-configs=2", "--suppress=missingInclude", "--suppress=unknownMacro", "-D__x86_64__", "-D__GNUC__=12",
        # cppcheck does not see that a loop over a constant number of parts runs at least once.
        "--suppress=uninitvar:daemon/core/average/kernel_inner.h",
        # cppcheck takes a result that holds no pointer for one that refers to the arguments.
        "--suppress=returnDanglingLifetime:proto/schedule/schedule.c",
        # cppcheck does not see that TAILQ_FOREACH sets its variable.
        "--suppress=uninitvar:daemon/io/common/work_queue.c",
        # It does not read system headers, and cannot parse the declarations of <sys/queue.h> without them.
        *(f"-D{kind}_{part}(...)=void *" for kind in ("LIST", "SLIST", "STAILQ", "TAILQ") for part in ("HEAD", "ENTRY")),
        "-I.",
    ]


def clang_command(tool, *arguments):
    # Versions of these tools disagree, too.
    if OLDER_C is None or not shutil.which(tool) or "version 14." not in subprocess.check_output([tool, "--version"], text=True):
        return None
    return [tool, *arguments]


def unit_command():
    return ["systemd-analyze", "verify"] if shutil.which("systemd-analyze") else None


def is_shell(path, text):
    return path.endswith(".sh") or text.startswith(("#!/bin/bash", "#!/bin/sh", "#!/usr/bin/env bash"))


def pick_python(files):
    return [path for path in files if path.endswith(".py")]


def pick_newer_python(files):
    return [path for path in pick_python(files) if not OLDER_PYTHON & {path, os.path.basename(path)}]


def pick_newer_source(files):
    return [path for path in pick_newer_python(files) if not path.startswith("tests/")]


def pick_package(files):
    return [path for path in pick_python(files) if path.startswith("client/python/emad/")]


def pick_engine(files):
    public = ("torch.py", "lightning.py", "transformers.py", "ultralytics.py")
    return [path for path in pick_python(files) if "/emad/_ema/" in path or "/emad/_adapters/" in path or path.removeprefix("client/python/emad/") in public]


def pick_shell(files):
    return [path for path in files if is_shell(path, files[path])]


def pick_c(files):
    return [path for path in files if path.endswith(".c") and not path.startswith("tests/unit/")]


def pick_newer_c(files):
    return [path for path in files if path.endswith((".c", ".h")) and path not in OLDER_C]


def pick_newer_c_with_flags(files):
    """clang-tidy takes the compiler's flags after the files."""
    paths = pick_newer_c(files)
    return paths and [*paths, "--", "-xc", "-std=gnu17", "-w", "-fno-caret-diagnostics", "-D_GNU_SOURCE", '-DEMAD_VERSION="0"', "-I.", "-Iclient"]


def fill_units(files, folder):
    """The system's unit files as they would be installed, with programs that exist."""
    paths = []
    for path, text in files.items():
        if path.endswith((".service.in", ".socket.in")) and not path.startswith("systemd/user/"):
            text = text.replace("@service@\n", files.get("systemd/service.conf", ""))
            text = re.sub(r"@\w+@", folder, text)
            paths.append(os.path.join(folder, os.path.basename(path)[: -len(".in")]))
            with open(paths[-1], "w", encoding="utf-8") as file:
                file.write(text)
    for program in ("emad", "emactl"):
        shutil.copy("/bin/true", os.path.join(folder, program))
    return paths


# Underscore names that are not the package's: those of PyTorch and Python that have no public equivalent, and marks on functions.
FOREIGN_NAMES = [
    "_c10d_functional",
    "_apply", "_buffers", "_dynamo", "_emad_uncompiled", "_foreach_copy_", "_forward_pre_hooks", "_get_default_store", "_getframe", "_inner",
    "_has_compatible_shallow_copy_type",
    "_metadata", "_modules", "_non_persistent_buffers_set", "_param_infos", "_parameters", "_shapes", "_shard_param_infos",
    "_shared_param_infos", "_state_dict_hooks", "_torchdynamo_orig_callable", "_utils", "_version",
]

CHECKERS = (
    # pyflakes' rules, for all files; pyflakes itself takes fifty times as long.
    ("pyflakes", python_command("ruff", "check", "-q", "--isolated", "--select", "F") or python_command("pyflakes"), pick_python,
     {"planted.py": "import os\n"}),
    ("ruff", python_command("ruff", "check", "-q", "--config", f"{lint.ROOT}/.ruff.toml"), pick_newer_python,
     {"planted.py": "import os\n"}),
    ("ruff format", python_command("ruff", "format", "-q", "--diff", "--config", f"{lint.ROOT}/.ruff.toml"),
     pick_newer_python, {"planted.py": "x = ( 1 )\n"}),
    ("private members", python_command("ruff", "check", "-q", "--isolated", "--select", "SLF001",
                                       "--config", f"lint.flake8-self.extend-ignore-names = {FOREIGN_NAMES}"),
     pick_package, {"client/python/emad/planted.py": "def f(client):\n    return client._link\n"}),
    ("mypy", python_command("mypy", "--config-file", f"{lint.ROOT}/client/python/pyproject.toml", "--no-error-summary",
                            "--cache-dir", f"{lint.ROOT}/build/mypy"),
     pick_newer_source, {"planted.py": "def f(x):\n    return x\n"}),
    # With PyTorch's real types it takes a minute, so `make check` leaves it to `make lint`.
    *([("mypy --strict", python_command("mypy", "--config-file=", "--strict", "--follow-imports=silent", "--ignore-missing-imports",
                                        "--no-error-summary", "--cache-dir", f"{lint.ROOT}/build/mypy-strict"),
        pick_engine, {"a/emad/_ema/planted.py": "x: list = []\n"})] if os.environ.get("EMAD_TEST_ALL") == "1" else []),
    ("shellcheck", shellcheck_command(), pick_shell, {"planted.sh": "#!/bin/bash\nrm $1\n"}),
    ("cppcheck", cppcheck_command(), pick_c,
     {"planted.c": "int f(void)\n{\n\tint a[2];\n\ta[2] = 1;\n\treturn a[1];\n}\n"}),
    *([("clang-format", clang_command("clang-format", "--dry-run", "--Werror", f"--style=file:{lint.ROOT}/.clang-format"), pick_newer_c,
        {"planted.c": "int  f( void ) { return 0; }\n"}),
       ("clang-tidy", clang_command("clang-tidy", "--quiet", f"--config-file={lint.ROOT}/.clang-tidy"), pick_newer_c_with_flags,
        {"planted.c": "#include <stdlib.h>\nint f(int *p)\n{\n\tfree(p);\n\treturn *p;\n}\n"})] if os.environ.get("EMAD_TEST_ALL") == "1" else []),
    ("systemd-analyze", unit_command(), None,
     {"planted.service.in": "[Service]\nType=nonsense\nExecStart=@bindir@/emad\n"}),
)
SLOW = ("cppcheck",)
SLOW_FILES_MAX = 12


def findings_of(command, pick, files, folder):
    paths = pick(files) if pick else fill_units(files, folder)
    if not paths:
        return []
    lines = output_of(command + paths, folder)
    if not pick:
        # systemd-analyze also judges units of this machine that are related to ours.
        lines = [line for line in lines if folder in line or any(os.path.basename(path) in line for path in paths)]
    return lines


def drawn(paths):
    if os.environ.get("EMAD_TEST_ALL") == "1" or len(paths) <= SLOW_FILES_MAX:
        return paths
    seed = os.environ.get("EMAD_TEST_SEED") or os.environ.get("EMAD_TEST_BASE_SEED") or str(random.randrange(1 << 32))
    print(f"{SLOW_FILES_MAX} of {len(paths)} changed files: EMAD_TEST_SEED={seed}")
    return random.Random(seed).sample(sorted(paths), SLOW_FILES_MAX)


def main():
    passed = failed = skipped = 0
    files, recent = lint.project_files(), lint.recent_paths()
    for name, command, pick, fault in CHECKERS:
        if not command:
            print(f"{name} is not here in the version that counts: skipped")
            skipped += 1
            continue
        with tempfile.TemporaryDirectory() as folder:
            seen = {path: files[path] for path in drawn(pick(recent & files.keys()))} if name in SLOW else files
            findings = findings_of(command, pick, seen, lint.ROOT if pick else folder)
        with tempfile.TemporaryDirectory() as folder:
            materialise(fault, folder)
            if not findings_of(command, pick, fault, folder):
                findings.append(f"the planted fault was not found: {fault}")
        for finding in findings:
            print(f"{name}: {finding}")
        passed, failed = passed + (not findings), failed + bool(findings)
    print(f"{passed} passed, {failed} failed" + (f", {skipped} skipped" if skipped else ""))
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    main()

#!/usr/bin/env python3
"""
What fails is told at the end, where whoever sees the last lines of a log alone finds it: by tests/run.py of its
programs, and by .ci/run of its stages. The programs here fail, each in its own way; .ci/run is the real one, in a
folder whose `make`, `git`, tests/setup.sh and tests/bare/readme.sh are ours.
"""
import importlib.util
import os
import re
import subprocess
import sys
import tempfile

from run_suite import run_suite

TESTS = os.path.dirname(os.path.abspath(__file__))
CI = os.path.join(os.path.dirname(TESTS), ".ci", "run")
END_LINES = 100

# A program, and what the end of the log must say of it.
NOISE = "".join(f"echo line {number}\n" for number in range(1000))
PROGRAMS = {
    "good": ("echo '3 passed, 0 failed'", None),
    "left_out": ("echo 'skipped: no such thing here'; exit 77", None),
    "needs_root": ("echo 'SKIPPED adds_up: only root can'; echo '100%: Checks: 1, Failures: 0, Errors: 0'", None),
    "check": (
        f"{NOISE}echo '66%: Checks: 3, Failures: 1, Errors: 0'\n"
        "echo \"tests/x.c:12:F:core:adds_up:0: Assertion 'sum == 4' failed: sum == 5, 4 == 4\"\nexit 1",
        ["2 passed, 1 failed, exit status 1 after", "! tests/x.c:12:F:core:adds_up:0: Assertion 'sum == 4' failed"],
    ),
    "asserted": (
        f"echo \"x: x.c:7: add: Assertion 'sum' failed.\"\n{NOISE}kill -ABRT $$",
        ["0 passed, 1 failed, died of SIGABRT after", "! x: x.c:7: add: Assertion 'sum' failed."],
    ),
    "leaks": (
        "echo '100%: Checks: 2, Failures: 0, Errors: 0'\n"
        "echo 'SUMMARY: AddressSanitizer: 64 byte(s) leaked in 1 allocation(s).'\nexit 23",
        ["2 passed, 1 failed, exit status 23 after", "! SUMMARY: AddressSanitizer: 64 byte(s) leaked"],
    ),
    "hangs": (
        "echo 'waiting for what never comes'\nexec sleep 1000",
        ["0 passed, 1 failed, hung: did nothing for 6 s after", "! waiting for what never comes"],
    ),
    "mute": ("true", ["0 passed, 1 failed, exit status 0 after"]),
}
PYTEST = """
def test_adds_up():
    assert 2 + 2 == 4

def test_does_not():
    assert 2 + 2 == 5, "they are 4"
"""


def write(path, text):
    os.makedirs(os.path.dirname(path), exist_ok=True)
    with open(path, "w", encoding="utf-8") as file:
        file.write(text)
    os.chmod(path, 0o755)
    return path


def plant(folder, names):
    """Writes the programs of these names. Returns the arguments by which tests/run.py runs them."""
    jobs = ["--idle", "6"]
    for name in names:
        jobs.append("integration:" + write(os.path.join(folder, "planted", name), f"#!/bin/sh\n{PROGRAMS[name][0]}\n"))
    return jobs


def output_of(command, folder, **environment):
    done = subprocess.run(
        command, cwd=folder, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True,
        timeout=600, check=False, env={**os.environ, **environment},
    )
    return done.returncode, done.stdout.splitlines()


def run(jobs, folder):
    return output_of([sys.executable, os.path.join(TESTS, "run.py"), *jobs], folder)


def says(lines, *wanted):
    for text in wanted:
        assert any(text in line for line in lines), f"'{text}' is not in:\n" + "\n".join(lines)


def nothing_is_added_when_all_is_well(folder):
    status, lines = run(plant(folder, ["good", "left_out"]), folder)
    assert status == 0 and lines[-1] == "3 passed, 0 failed, 1 skipped", lines
    assert not [line for line in lines if re.match("failed:|----|      !", line)], lines


def every_way_to_fail_is_told_in_the_last_lines(folder):
    status, lines = run(plant(folder, PROGRAMS), folder)
    assert status == 1 and lines[-1] == "7 passed, 5 failed, 2 skipped", lines[-1]
    for name, (_, wanted) in PROGRAMS.items():
        told = [number for number, line in enumerate(lines) if re.match(rf"failed: integration \S+/{name}: ", line)]
        assert bool(told) == bool(wanted) and len(told) <= 1, (name, told)
        if told:
            assert len(lines) - told[0] < 30
            says(lines[told[0] : told[0] + 2], *wanted)


def the_end_of_each_output_is_shown_again(folder):
    _, lines = run(plant(folder, ["good", "check"]), folder)
    begun = [number for number, line in enumerate(lines) if line.startswith("---- the end of integration ")]
    assert len(begun) == 1 and lines[begun[0]].endswith("/check")
    assert lines[begun[0] + 1] == "     | line 942" and lines[begun[0] + 58] == "     | line 999"
    assert len(lines) - begun[0] < END_LINES


def a_failure_of_pytest_is_told_by_its_name(folder):
    if not importlib.util.find_spec("pytest"):
        return "pytest is not installed"
    noise = "import warnings\nfor number in range(100):\n    warnings.warn(f'number {number}')\n"
    status, lines = run(["python:" + write(os.path.join(folder, "test_sums.py"), noise + PYTEST)], folder)
    assert status == 1 and lines[-1] == "1 passed, 1 failed", lines[-1]
    says(lines[-5:], "failed: python ", "1 passed, 1 failed, exit status 1 after")
    says(lines[-5:], "! FAILED test_sums.py::test_does_not - AssertionError: they are 4")
    says(lines[-15:], "| E ")
    return None


def ci_of(folder, commit="00000000"):
    """A function that runs .ci/run: one stage has failing programs, one is no test and fails, and one fails after its tests."""
    jobs = " ".join(plant(folder, ["good", "check"]))
    write(
        os.path.join(folder, "bin", "make"),
        f"""#!/bin/sh
        case "$*" in
        check) {sys.executable} {TESTS}/run.py {jobs} && exit 0; echo 'make: *** [Makefile:1: tests-run] Error 1'; exit 2 ;;
        lint) {NOISE} echo 'the daemon did not become ready'; echo 'make: *** [Makefile:2: demo] Error 1'; exit 2 ;;
        check-long) echo '6 passed, 0 failed'; echo '1 passed, 0 failed' ;;
        *=30) echo '4 passed, 0 failed'; echo 'no room on the disk'; exit 1 ;;
        *) echo '1 passed, 0 failed' ;;
        esac
        """,
    )
    write(os.path.join(folder, "bin", "git"), f"#!/bin/sh\necho {commit}\n")
    write(os.path.join(folder, "tests", "setup.sh"), "#!/bin/sh\n")
    write(os.path.join(folder, "tests", "bare", "readme.sh"), '#!/bin/sh\n[ "$2" = emad ] && exec make check\nmake other\n')
    with open(CI, encoding="utf-8") as file:
        ci = write(os.path.join(folder, ".ci", "run"), file.read())
    return lambda *words: output_of([ci, *words], folder, PATH=os.path.join(folder, "bin") + os.pathsep + os.environ["PATH"])


def stages_of(lines):
    """The stages that ran, and those that the summary names as left out."""
    ran = [found[1] for line in lines if (found := re.fullmatch(r"==== (\S+): exit status \d+ after \d+ s", line))]
    return ran, [name for name in lines[-3].removeprefix("left out: ").split() if name != "nothing"]


def the_whole_run_ends_with_what_failed(folder):
    status, lines = ci_of(folder)("full")
    ran, left_out = stages_of(lines)
    assert status == 1 and len(ran) > 15 and not left_out
    assert lines[-1] == f"{5 + 4 + 6 + len(ran) - 3} passed, 3 failed", lines[-1]
    told = lines[lines.index("What failed:") :]
    assert len(told) < END_LINES
    assert [line.split()[1] for line in told if line.startswith("====")] == ["lint:", "readme-check:", "soak:"]
    says(told, "/check: 2 passed, 1 failed, exit status 1", "! tests/x.c:12:F:core:adds_up:0: Assertion 'sum == 4' failed")
    says(told, "! the daemon did not become ready", "! no room on the disk")
    # Before these lines stand the ends of the failed stages' outputs.
    ends = lines[lines.index("The last lines of what failed:") : -len(told)]
    assert ends.count("     | line 999") == 2 and "     | line 800" not in ends


def the_quick_tier_names_what_it_leaves_out_and_commits_take_turns(folder):
    rows = [line[2:].split() for line in ci_of(folder)("list")[1][1:-1]]
    always = {"lint", "readme-check", "readme-install", "frameworks", "asan", "soak", "released"}
    reached = set()
    for commit in range(6):
        ci = ci_of(folder, f"{commit:08x}")
        ran, left_out = stages_of(ci()[1])
        assert always < set(ran) and sorted(ran + left_out) == sorted(row[0] for row in rows)
        assert {line.split()[1] for line in ci("list")[1] if line.startswith("* ")} == set(ran)
        reached |= set(ran)
    assert reached == {row[0] for row in rows if row[1] != "full"}


def named_stages_run_alone(folder):
    ci = ci_of(folder)
    status, lines = ci("systemd", "asan")
    assert status == 0 and stages_of(lines)[0] == ["systemd", "asan"] and lines[-1] == "2 passed, 0 failed", lines
    assert ci("asan", "nonsense")[0] == 64


TESTS_HERE = (
    nothing_is_added_when_all_is_well, every_way_to_fail_is_told_in_the_last_lines, the_end_of_each_output_is_shown_again,
    a_failure_of_pytest_is_told_by_its_name, the_whole_run_ends_with_what_failed,
    the_quick_tier_names_what_it_leaves_out_and_commits_take_turns, named_stages_run_alone,
)


def main():
    with tempfile.TemporaryDirectory() as folder:
        sys.exit(run_suite(TESTS_HERE, folder))


if __name__ == "__main__":
    main()

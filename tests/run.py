#!/usr/bin/env python3
"""
Runs test programs and counts what they say.

    tests/run.py [--jobs N] [--idle SECONDS] KIND:PATH[:ARGUMENT...] ...

A kind says how a program is started, and whether others may run beside it. Whatever a program counts itself (Check's
summary, pytest's, inputs replayed, or "N passed, N failed") is added up; one that counts nothing, dies, or hangs is one
failure. Exit status 77 is one skipped test. The output of a program that failed is shown in full, and so are the
figures of a crash test. What failed is told once more at the end, for those who see that alone: the last lines of each
output, then a line for each program and its assertions. The last line is the sum: "N passed, N failed", with
", N skipped" where there were any.

No program has a time to keep: how fast the machine is, and what else runs on it, says nothing about a test. A program
hangs when it has written nothing and used no processor for IDLE_SECONDS, or written nothing for SILENT_SECONDS.
"""
import argparse
import concurrent.futures
import os
import re
import select
import signal
import subprocess
import sys
import tempfile
import threading
import time

from python.support import account
from python.support.pidfd import pidfd_open
from python.support.warm_python import servers, warm_python

# Kinds of programs, and whether one has the machine for itself.
KINDS = {
    "unit": False,
    "replay": False,
    "lint": False,
    "integration": False,
    "python": True,
    "share": False,  # Python tests, whose files several jobs of this kind share out
    "crash": False,
    "faults": False,
    "systemd": True,
}

IDLE_SECONDS = 300
IDLE_SHARE = 0.01  # of one processor: daemons and loops that wait use less
SILENT_SECONDS = 2400  # Check's programs say nothing until their end
LAST_WORDS_SECONDS = 10

CHECK_SUMMARY = re.compile(r"^\d+%: Checks: (\d+), Failures: (\d+), Errors: (\d+)", re.M)
CHECK_SKIP = re.compile(r"^SKIPPED \w+: ", re.M)  # test_skip() of run_suite.h
PLAIN_SUMMARY = re.compile(r"^(\d+) passed, (\d+) failed(?:, (\d+) skipped)?$", re.M)
REPLAY_SUMMARY = re.compile(r"^(\d+) inputs replayed$", re.M)
PYTEST_SUMMARY = re.compile(r"^=*\s*((?:\d+ \w+(?:, )?)+) in [\d.]+s.*$", re.M)
# They follow the failures, and would push them out of the last lines.
PYTEST_WARNINGS = re.compile(r"^=+ warnings summary =+$.*?^-- Docs: [^\n]*\n", re.M | re.S)

# Lines that say why a program failed: of Check, pytest, the sanitizers, assert(), an exception of Python's, and the place in a test
# where a Python program that hung was aborted.
REASON = re.compile(
    r"^(?:\S+:\d+:[FE]:.*|(?:FAILED|ERROR) .*|SUMMARY: \w+Sanitizer.*|.*Assertion .* failed\b.*|(?:\w+: |E +)?[\w.]*Error\b.*"
    r"|  File \"\S*/tests/\S+\", line \d+ in .*)$",
    re.M,
)
REASONS_MAX = 10
REASON_CHARACTERS_MAX = 300
LAST_LINES = 60

running = set()
running_lock = threading.Lock()


class Counts:
    def __init__(self, passed=0, failed=0, skipped=0):
        self.passed, self.failed, self.skipped = passed, failed, skipped

    def __iadd__(self, other):
        self.passed += other.passed
        self.failed += other.failed
        self.skipped += other.skipped
        return self

    def __str__(self):
        text = f"{self.passed} passed, {self.failed} failed"
        return text + (f", {self.skipped} skipped" if self.skipped else "")


def count(output, status, may_be_none=False):
    """What a program that ended with this exit status (None: it hung) says about its tests."""
    counts = Counts()
    for match in CHECK_SUMMARY.finditer(output):
        checks, failures, errors = map(int, match.groups())
        counts += Counts(checks - failures - errors, failures + errors)
    skipped = min(len(CHECK_SKIP.findall(output)), counts.passed)  # Check has counted them as passed
    counts += Counts(-skipped, 0, skipped)
    for match in PLAIN_SUMMARY.finditer(output):
        counts += Counts(*(int(group or 0) for group in match.groups()))
    for match in REPLAY_SUMMARY.finditer(output):
        counts.passed += int(match.group(1))
    summary = None
    for summary in PYTEST_SUMMARY.finditer(output):
        pass  # the last summary is pytest's own; a test may have printed others
    if summary:
        words = {word: int(number) for number, word in re.findall(r"(\d+) (\w+)", summary.group(1))}
        counts += Counts(
            words.get("passed", 0) + words.get("xfailed", 0),
            words.get("failed", 0) + words.get("error", 0) + words.get("errors", 0) + words.get("xpassed", 0),
            words.get("skipped", 0),
        )
    if status == 77:
        counts.skipped += 1
    elif not counts.failed and (status != 0 or not (counts.passed or counts.skipped or may_be_none)):
        counts.failed += 1
    return counts


def command_of(kind, path, arguments):
    if kind in ("python", "share"):
        return [sys.executable, "-m", "pytest", "-v", "-rfEs", "-p", "no:cacheprovider", path, *arguments]
    if path.endswith(".py"):
        return [sys.executable, path, *arguments]
    return [path, *arguments]


def processes_of(leader):
    """A program and all that it started, wherever they went since: their CPU seconds by process ID."""
    table = {}
    for name in filter(str.isdigit, os.listdir("/proc")):
        try:
            with open(f"/proc/{name}/stat", encoding="utf-8", errors="replace") as file:
                fields = file.read().rpartition(")")[2].split()
        except OSError:
            continue
        parent, session = int(fields[1]), int(fields[3])
        # The seconds are those of the process and of the children that it has waited for.
        table[int(name)] = parent, session, sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
    found = {pid for pid, (_, session, _) in table.items() if session == leader} | {leader}
    grown = True
    while grown:
        grown = {pid for pid, (parent, _, _) in table.items() if parent in found} - found
        found |= grown
    return {pid: table[pid][2] for pid in found if pid in table}


def send(pids, number):
    for pid in pids:
        try:
            os.kill(pid, number)
        except ProcessLookupError:
            pass


def has_ended(process, seconds):
    ended = pidfd_open(process.pid)
    try:
        return bool(select.select([ended], [], [], seconds)[0])
    finally:
        os.close(ended)


def hang_of(process, log, idle_seconds):
    """Waits for a program's end. What it hung in, or "" when it ended by itself."""
    written, used = 0, 0.0
    spoke = moved = time.monotonic()
    while not has_ended(process, idle_seconds / 30):
        now = time.monotonic()
        size = os.fstat(log.fileno()).st_size
        cpu = sum(sum(processes_of(leader).values()) for leader in (process.pid, *servers))
        if size != written:
            spoke, written = now, size
        # The sum falls when a process ends for which nobody waits.
        if spoke == now or cpu < used or cpu - used > IDLE_SHARE * idle_seconds:
            moved, used = now, cpu
        if now - moved > idle_seconds:
            return f"hung: did nothing for {idle_seconds:g} s"
        if now - spoke > SILENT_SECONDS:
            return f"hung: wrote nothing for {SILENT_SECONDS} s"
    return ""


def let_tell(process, command):
    """Aborts a program that hangs so that it can say where: pytest itself does, Check when its running test dies."""
    others = set(processes_of(process.pid)) - {process.pid}
    if "pytest" not in command and others:
        send(others, signal.SIGABRT)
        if has_ended(process, LAST_WORDS_SECONDS):
            return
    process.send_signal(signal.SIGABRT)
    has_ended(process, LAST_WORDS_SECONDS)


def run(job, idle_seconds, claims):
    """claims: a folder where jobs that share tests out say who has which."""
    kind, path, *arguments = job.split(":")
    command = command_of(kind, path, arguments)
    begun = time.monotonic()
    # A file, not a pipe: a process left behind that holds the pipe open would hold us too.
    with tempfile.TemporaryFile() as log:
        try:
            process = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=subprocess.STDOUT, start_new_session=True,
                env={**os.environ, "EMAD_TEST_CLAIMS": claims} if kind == "share" else None,
            )
        except OSError as error:
            return job, Counts(failed=1), (0.0, 0.0), f"{path}: {error}", error.strerror
        with running_lock:
            running.add(process)
        hang = hang_of(process, log, idle_seconds)
        if hang:
            let_tell(process, command)
        # A program may leave daemons behind when it fails.
        send(processes_of(process.pid), signal.SIGKILL)
        with running_lock:
            running.discard(process)
            _, status, usage = os.wait4(process.pid, 0)
            process.returncode = status = os.waitstatus_to_exitcode(status)
        log.seek(0)
        output = log.read().decode(errors="replace")
    verdict = hang
    if hang:
        status = None
    elif status < 0:
        verdict = f"died of {signal.Signals(-status).name}"
    elif status not in (0, 77):
        verdict = f"exit status {status}"
    return job, count(output, status, kind == "share"), (time.monotonic() - begun, usage.ru_utime + usage.ru_stime), output, verdict


def report(result):
    job, counts, (seconds, cpu_seconds), output, verdict = result
    kind, path, *arguments = job.split(":")
    word = "FAIL" if counts.failed else "skip" if counts.skipped and not counts.passed else "ok"
    name = os.path.splitext(os.path.basename(path.rstrip("/")))[0]
    if kind == "share" and arguments:
        name += f" and {len(arguments)} more"
    elif kind == "crash" and arguments:
        name = arguments[-1]  # the failpoint's name
    print(f"{word:4} {kind:11} {name:28} {str(counts):34} {seconds:7.2f} s {cpu_seconds:7.2f} s CPU  {verdict}".rstrip(), flush=True)
    if counts.failed or kind == "crash":
        print("".join(f"     | {line}\n" for line in output.splitlines()), end="", flush=True)
    elif counts.skipped:
        print("".join(f"     | {line}\n" for line in output.splitlines() if "skip" in line.lower()), end="", flush=True)


def reasons(output):
    """The lines that say why a program failed; the last that is not a sum where none is known to."""
    found = list(dict.fromkeys(REASON.findall(output)))
    if not found:
        found = [line for line in output.splitlines() if line.strip() and not PLAIN_SUMMARY.match(line)][-1:]
    left_out = [f"({len(found) - REASONS_MAX} more)"] if len(found) > REASONS_MAX else []
    return [reason[:REASON_CHARACTERS_MAX] for reason in found[:REASONS_MAX]] + left_out


def report_again(results):
    """.ci/run looks for these lines."""
    for job, _, _, output, _ in results:
        print("---- the end of", *job.split(":")[:2])
        print("".join(f"     | {line}\n" for line in PYTEST_WARNINGS.sub("", output).splitlines()[-LAST_LINES:]), end="")
    for job, counts, (seconds, _), output, verdict in results:
        print(f"failed: {' '.join(job.split(':')[:2])}: {counts}, {verdict or 'exit status 0'} after {seconds:.1f} s")
        print("".join(f"      ! {reason}\n" for reason in reasons(output)), end="", flush=True)


def stop(signum, _frame):
    with running_lock:
        for process in running:
            send(processes_of(process.pid), signal.SIGKILL)
    os._exit(128 + signum)


def main():
    parser = argparse.ArgumentParser(description="Runs test programs and counts what they say.")
    parser.add_argument("--jobs", type=int, default=2, metavar="PROCESSORS")
    parser.add_argument(
        "--idle", type=float, default=IDLE_SECONDS, metavar="SECONDS", help="how long a program may do nothing at all"
    )
    parser.add_argument("tests", nargs="*", metavar="KIND:PATH[:ARGUMENT...]")
    options = parser.parse_args()
    for job in options.tests:
        if job.split(":")[0] not in KINDS or ":" not in job:
            parser.error(f"'{job}' does not begin with one of {', '.join(KINDS)} and a colon")
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, stop)

    if any(job.startswith("share:") for job in options.tests):
        os.environ["EMAD_TEST_PYTHON"] = warm_python()
    total, failed = Counts(), []
    shared = [job for job in options.tests if not KINDS[job.split(":")[0]]]
    alone = [job for job in options.tests if KINDS[job.split(":")[0]]]
    # Most programs wait now and then, so that four for each processor keep it busy.
    for jobs, workers in ((shared, 4 * options.jobs), (alone, 1)):
        with tempfile.TemporaryDirectory() as claims, concurrent.futures.ThreadPoolExecutor(workers) as pool:
            for done in concurrent.futures.as_completed([pool.submit(run, job, options.idle, claims) for job in jobs]):
                result = done.result()
                total += result[1]
                failed += [result] if result[1].failed else []
                report(result)
    report_again(failed)
    print(total, flush=True)
    return 1 if total.failed or not (total.passed or total.skipped) else 0


if __name__ == "__main__":
    if not account.is_isolated():
        account.restart_isolated(*sys.argv)
    sys.exit(main())

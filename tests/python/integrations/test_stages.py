"""Every test that is written belongs to a stage of `.ci/run full`.

This file is here because only the interpreter with the frameworks collects all tests. It is also the pytest plugin that
lists them.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

import pytest

ROOT = Path(__file__).resolve().parents[3]


class Written(NamedTuple):
    """A test, or a whole file where that is a C program or is skipped here."""

    file: str
    name: str = ""
    marks: tuple[str, ...] = ()


class Job(NamedTuple):
    """What tests/run.py runs of a file."""

    file: str
    keyword: str = ""
    mark: str = ""
    has_all_long: bool = True

    def runs(self, test: Written) -> bool:
        is_chosen = self.keyword in test.name and self.mark in ("", *test.marks)
        return is_chosen and (self.has_all_long or "long" not in test.marks)


def pytest_collection_finish(session):
    cases = {item.nodeid for item in session.items}
    for item in session.items:
        for case in (case for mark in item.iter_markers("quick") for case in mark.args):
            assert f"{item.nodeid.partition('[')[0]}[{case}]" in cases, f"{item.originalname} has no case {case}"
    found = [(item.nodeid, [mark.name for mark in item.iter_markers()]) for item in session.items]
    Path(os.environ["EMAD_TEST_LISTING"]).write_text(json.dumps(found))


def output_of(*command, **variables):
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("EMAD_TEST_", "MAKE"))}
    environment.update(variables)
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout[-4000:] + done.stderr
    return done.stdout


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    listing = tmp_path_factory.mktemp("stages") / "listing"
    collect = "-m", "pytest", "--collect-only", "-qq", "-pno:cacheprovider", "-ptest_stages", f"--rootdir={ROOT}"
    output_of(sys.executable, *collect, "tests/python", EMAD_TEST_LISTING=listing, PYTHONPATH=Path(__file__).parent)
    tests = [Written(*node.split("::", 1), tuple(marks)) for node, marks in json.loads(listing.read_text())]
    files = {str(path.relative_to(ROOT)) for kind in ("c", "py") for path in ROOT.glob(f"tests/**/test_*.{kind}")}
    return tests + [Written(file) for file in sorted(files - {test.file for test in tests})]


def recipes():
    """The commands of all stages. The README's stage types `make check`."""
    targets = re.findall(r" make ([\w-]+)", output_of(".ci/run", "list"))
    # With -n alone, make would still run the commands that call make.
    return output_of("make", "-n", "SHELL=true", "check", *targets).splitlines()


def jobs_of(suites, without, takes_all):
    rule = f"jobs: ; @echo $(foreach suite,{suites},$($(suite)_jobs))"
    for job in output_of("make", "-s", f"--eval={rule}", "jobs", f"EMAD_TEST_WITHOUT={without}").split():
        kind, *words = job.split(":")
        keyword, mark = (words[words.index(option) + 1] if option in words else "" for option in ("-k", "-m"))
        for word in words:
            file = re.sub(r"^build/\w+/(.*)", r"\1.c", word)
            yield Job(file, keyword, mark, has_all_long=kind != "share" or mark == "long" or takes_all)


@pytest.fixture(scope="module")
def jobs():
    suites = {}
    for line in recipes():
        if found := re.search(r"tests-run SUITES=('[^']*'|\S+)", line):
            without = "".join(re.findall(r"EMAD_TEST_WITHOUT=(\S*)", line))
            suites.setdefault((without, "EMAD_TEST_ALL=1" in line), []).append(found[1].strip("'"))
    found = [job for options, names in suites.items() for job in jobs_of(" ".join(names), *options)]
    for path in re.findall(r"-m pytest .* (tests/\S+)", (ROOT / "tests/check_gpu.sh").read_text()):
        files = [*ROOT.glob(f"{path}/test_*.py"), ROOT / path]
        found += [Job(str(file.relative_to(ROOT))) for file in files]
    by_file = {}
    for job in found:
        by_file.setdefault(job.file, set()).add(job)
    return by_file


def never_run(tests, jobs):
    return [test for test in tests if not any(job.runs(test) for job in jobs.get(test.file, ()))]


def test_each_test_belongs_to_a_stage(written, jobs):
    assert len(written) > 1000
    assert never_run(written, jobs) == []


def test_a_test_that_no_stage_runs_is_found(jobs):
    planted = [
        Written("tests/python/test_beside_the_folders.py", "test_it"),
        Written("tests/bench/test_in_another_folder.c"),
        Written("tests/python/resume/test_resume_matrix.py", "test_that_no_keyword_chooses", ("long",)),
    ]
    assert never_run(planted, jobs) == planted

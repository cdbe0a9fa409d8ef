"""Every example of the pages is run by a test. A new one needs a row here, and a test that takes it from its page."""

import re

import pytest
from pages import ROOT

# The headings of each page that have examples, by the files that run them. Those in tests/jobs need a machine that may be spoilt:
# `make check-jobs`.
RUN_BY = {
    "README.md": {
        "tests/bare/readme.sh": ["emad", "Install"],
        "tests/python/docs/test_readme.py": ["Use", "Read", "Schedule and commands"],
        "tests/python/release/test_wheel.py": ["Other ways to install"],
        "tests/systemd/guide.py": ["One daemon for everybody on a host"],
    },
    "client/README.md": {
        "tests/python/docs/test_pages.py": [
            "Average", "Checkpoint", "Evaluate", "Evaluate beside the training", "Export", "Look", "Score",
        ],
    },
    "client/TRAINING.md": {
        "tests/python/docs/test_pages.py": ["Weights on a CPU", "Updates that count more", "Your own daemon"],
    },
    "client/PROFILES.md": {
        "tests/python/docs/test_pages.py": ["With ModelEMA"],
        "tests/python/docs/test_readme.py": ["A trainer of your own", "Change profiles", "Change the model", "Start from a file"],
    },
    "client/READING.md": {
        "tests/python/docs/test_pages.py": [
            "From Python", "From the shell", "The best version", "Is the average better than the weights?", "Compare, combine, check",
        ],
        "tests/python/integrations/test_lm_eval.py": ["Hugging Face models"],
        "tests/python/integrations/test_framework_pages.py": ["Adapters"],
    },
    "client/HOSTS.md": {
        "tests/python/distributed/test_torchrun.py": [
            "Several processes", "One daemon for several hosts", "A daemon on each host", "Read from another host",
        ],
        "tests/python/docs/test_pages.py": ["Several processes", "A daemon on each host", "Push the parts yourself"],
    },
    "client/LIBRARIES.md": {
        "tests/python/integrations/test_framework_pages.py": ["Lightning", "Hugging Face's Trainer", "Accelerate"],
        "tests/python/integrations/test_own_tests.py": ["timm"],
        "tests/python/docs/test_pages.py": ["Take an average along"],
    },
    "client/ENGINES.md": {
        "tests/python/files/test_hugging_face.py": ["On the same host", "On other hosts", "From a training script"],
    },
    "client/TROUBLESHOOTING.md": {},
    "systemd/README.md": {
        "tests/systemd/guide.py": ["Settings", "For yourself, without root", "Remove it", "Run without systemd"],
        "tests/systemd/hosts.py": ["Connect other machines"],
        "tests/jobs/slurm.sh": ["Slurm, Kubernetes, containers"],
        "tests/jobs/container.sh": ["Slurm, Kubernetes, containers"],
        "tests/python/docs/test_pages.py": ["Settings", "Restore an older average", "HTTP: metrics, a page, downloads"],
    },
    "proto/PROTOCOL.md": {"tests/python/docs/test_pages.py": ["A client in ten messages"]},
    "proto/SCHEDULES.md": {"tests/python/docs/test_pages.py": ["Writing one"]},
    "daemon/README.md": {},
}
COMMANDS_OF_TESTS = ("tests/README.md", "tests/bench/RESULTS.md")


def headings_with_examples(page):
    """Examples name their language, drawings have none."""
    heading, is_inside = "", False
    for line in (ROOT / page).read_text().splitlines():
        fence = re.match(r" *```(\w*)", line)
        if fence and not is_inside and fence[1]:
            yield heading
        if fence:
            is_inside = not is_inside
        elif not is_inside and line.startswith("#"):
            heading = line.lstrip("# ")


@pytest.mark.parametrize("page", RUN_BY)
def test_every_example_is_run_by_a_test(page):
    assert sorted({heading for headings in RUN_BY[page].values() for heading in headings}) == sorted(set(headings_with_examples(page)))
    assert [runner for runner in RUN_BY[page] if page not in (ROOT / runner).read_text()] == []


def test_no_page_is_forgotten():
    folders = ("", "client", "daemon", "proto", "systemd", "tests", "tests/bench")
    pages = {str(path.relative_to(ROOT)) for folder in folders for path in (ROOT / folder).glob("*.md")}
    assert pages == {*RUN_BY, *COMMANDS_OF_TESTS}


@pytest.mark.parametrize("page", COMMANDS_OF_TESTS)
def test_commands_that_run_tests_are_those_of_the_makefile(page):
    named = set(re.findall(r"\bmake ([a-z][\w-]+)", (ROOT / page).read_text()))
    rules = (ROOT / "Makefile").read_text() + (ROOT / "systemd/install.mk").read_text()
    targets = set(re.findall(r"^([\w-]+):", rules, re.M))
    assert named and named <= targets, named - targets

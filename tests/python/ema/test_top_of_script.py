"""An EMA at the top of a script, which multiprocessing runs again in each worker of a DataLoader."""

import os
import subprocess
import sys

import pytest
from conftest import WAIT_SECONDS

pytest.importorskip("torch")
pytestmark = pytest.mark.long

GUARD = 'if __name__ == "__main__":'
SCRIPT = """
import multiprocessing, sys, torch, emad.torch
from emad._ema.resume import names

names.PATIENCE_SECONDS = 0.5
method, name, place = sys.argv[1:]
model = torch.nn.Linear(2, 1)


def make(name):
    return emad.torch.ModelEMA(model, name=name or None)


def child():
    make(f"{name}/child").update(model)


if place == "top":
    ema = make(name)

if __name__ == "__main__":
    if place == "guarded":
        ema = make(name)
        (process := multiprocessing.get_context(method).Process(target=child)).start()
        process.join()
        assert process.exitcode == 0
    for _ in torch.utils.data.DataLoader(torch.ones(3, 2), num_workers=1, multiprocessing_context=method):
        ema.update(model)
    print(ema.updates)
"""


@pytest.fixture(params=["spawn", "forkserver"])
def train(request, daemon, tmp_path):
    def run(name, place):
        (tmp_path / "train.py").write_text(SCRIPT)
        return subprocess.run(
            [sys.executable, tmp_path / "train.py", request.param, name, place],
            env={**os.environ, "EMAD_SOCKET": daemon.url},
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )

    return run


def lines_with(word, job):
    return [line for line in job.stderr.splitlines() if word in line]


def test_with_a_name_the_warning_and_the_error_say_where_to_create_it(train, name):
    job = train(name, "top")
    errors = lines_with("ExistsError: ", job) or lines_with("ForkedError: ", job)  # The latter under a fork server.
    (warning,), error = lines_with("UsageWarning", job), errors[-1]
    assert job.returncode != 0 and GUARD in warning and GUARD in error
    assert job.stderr.index(warning) < job.stderr.index("is in use")


def test_without_a_name_the_worker_warns_and_training_continues(train):
    job = train("", "top")
    assert job.stdout == "3\n" and [GUARD in line for line in lines_with("UsageWarning", job)] == [True]


def test_under_the_guard_and_in_the_function_of_a_child_there_is_no_warning(train, name):
    job = train(name, "guarded")
    assert (job.stdout, lines_with("Warning", job)) == ("3\n", []), job.stderr

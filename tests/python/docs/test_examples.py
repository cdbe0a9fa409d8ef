"""The scripts of client/examples that need no framework. integrations/test_framework_examples.py runs the others."""

import re
import signal
import subprocess

import emad
import pytest
import torch
from conftest import ROOT
from example_scripts import EXAMPLES, environment_of, run_example
from pages import examples, missing_output
from ports import free_port
from warm_python import warm_python


@pytest.fixture
def environment(own_daemon, emactl):
    return environment_of(own_daemon, emactl)


@pytest.mark.long
def test_the_evaluator_scores_the_quickstart(environment, tmp_path):
    ema, raw = (float(line.split()[-1]) for line in run_example("quickstart.py", environment, tmp_path))
    assert 0 < ema != raw
    assert run_example("eval_worker.py", environment, tmp_path)[-1].split()[-1] == "1000"


def test_the_readme_quotes_the_quickstart():
    ((_, quoted), *_) = examples("README.md", "## Use")
    assert (EXAMPLES / "quickstart.py").read_text().endswith(quoted)


@pytest.mark.parametrize(
    ("script", "page", "heading"),
    [
        ("evaluate.py", "client/docs/evaluation.md", "## From the shell"),
        ("ddp.py", "client/docs/distributed.md", "## DistributedDataParallel"),
        ("lightning_callback.py", "client/docs/integrations.md", "## Lightning"),
    ],
)
def test_a_guide_quotes_its_script(script, page, heading):
    ((_, quoted), *_) = examples(page, heading)
    assert (EXAMPLES / script).read_text().endswith(quoted)


@pytest.mark.parametrize(
    ("heading", "directory"),
    [
        ("## A tour", ""),
        ("### One resume", "client/python/emad/_ema/resume"),
        ("### The same resume under DDP", "client/python/emad/_ema/resume"),
    ],
)
def test_each_tour_names_functions_of_at_most_ten_files(heading, directory):
    tour = (ROOT / "daemon/README.md").read_text().split(f"\n{heading}")[1].split("\n#")[0]
    stops = [re.findall(r"`([^`]+)`", stop) for stop in re.split(r"\n\d+\. ", tour)[1:]]
    assert 0 < len(stops) <= 10
    for path, function, *_ in stops:
        assert function.removesuffix("()") + "(" in (ROOT / directory / path).read_text(), (path, function)


def test_the_contributors_guide_names_the_tests_of_every_source_directory():
    table = (ROOT / ".github/CONTRIBUTING.md").read_text().split("\n## Which tests")[1].split("\n## ")[0]
    rows = [line.split("|")[1:-1] for line in table.splitlines() if line.startswith("| `")]
    tests = [path for _, *cells in rows for path in re.findall(r"`([^`]*/[^`]*)`", "".join(cells))]
    assert tests and [path for path in tests if not (ROOT / "tests" / path).exists()] == []
    sources = "".join(source for source, *_ in rows)
    parents = ("daemon", "daemon/core", "client", "client/python/emad")
    found = [path for parent in parents for path in (ROOT / parent).iterdir() if any(path.glob("*.[cp]*"))]
    assert [path for path in found if path.name != "__pycache__" and f"{path.name}/" not in sources] == []


@pytest.mark.long
def test_a_run_with_an_evaluator_is_resumed_and_tuned(environment, tmp_path):
    run_example("whole_run.py", environment, tmp_path / "stopped", "450")
    resumed_at, best, tuned = run_example("whole_run.py", environment, tmp_path / "stopped")
    assert resumed_at.split()[-1] == "400" and (tmp_path / "stopped/tuned.safetensors").exists()
    assert run_example("whole_run.py", environment, tmp_path / "stopped")[1:] == [best, tuned]
    run_example("whole_run.py", environment, tmp_path / "uninterrupted")
    resumed, whole = (torch.load(tmp_path / name / "last.pt") for name in ("stopped", "uninterrupted"))
    assert resumed["ema"]["ema"]["weight"].equal(whole["ema"]["ema"]["weight"])
    # A busy machine evaluates fewer versions and may skip snapshots, so only the gain is certain.
    raw_error = (whole["model"]["weight"] - 1).square().mean().sqrt()
    assert 0 < float(best.split()[-1]) < raw_error and 0 < float(tuned.split()[-1]) < raw_error


def test_a_killed_run_resumes_to_the_ema_of_an_uninterrupted_one(environment, tmp_path):
    run_example("resume.py", environment, tmp_path / "killed", "130", status=-signal.SIGKILL)
    resumed_at, resumed = run_example("resume.py", environment, tmp_path / "killed")
    assert resumed_at.split()[-1] == "100"
    assert [resumed] == run_example("resume.py", environment, tmp_path / "uninterrupted")


@pytest.mark.parametrize("name", ["ddp", "fsdp2"])
def test_all_ranks_validate_the_same_ema(own_daemon, environment, tmp_path, name):
    if name == "fsdp2" and not hasattr(pytest.importorskip("torch.distributed.fsdp"), "fully_shard"):
        pytest.skip("this PyTorch has no fully_shard")
    world = {**environment, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "WORLD_SIZE": "2"}
    command = [warm_python(), str(EXAMPLES / f"{name}.py")]
    ranks = [
        subprocess.Popen(
            command, env={**world, "RANK": rank, "LOCAL_RANK": rank}, cwd=tmp_path, stdout=subprocess.PIPE, text=True
        )
        for rank in "01"
    ]
    printed = [rank.communicate()[0] for rank in ranks]
    assert [rank.returncode for rank in ranks] == [0, 0]
    assert float(printed[0].split()[-1]) == float(printed[1].split()[-1])
    assert (
        name != "ddp"
        or missing_output("client/docs/distributed.md", "## DistributedDataParallel", "".join(printed)) == []
    )
    with emad.Client(own_daemon.url) as client, client.view(f"examples/{name}") as view:
        assert view.step == 50

"""A request reads no more from disk after a long history than after a short one, and gives the same answers."""

import re
from pathlib import Path

import emad
import numpy as np
import pytest
from conftest import DaemonProcess
from test_shared_state import until

NAME = "net"


@pytest.fixture
def process(tmp_path):
    made = DaemonProcess(tmp_path)
    made.start()
    yield made
    made.kill()


def bytes_read(process):
    return int(re.search(r"rchar: (\d+)", Path(f"/proc/{process.process.pid}/io").read_text())[1])


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::emad.ResumeWarning")
@pytest.mark.parametrize("restarts", [False, True])
def test_weights_are_found_among_archived_runs_without_reading_them_all(process, restarts):
    torch = pytest.importorskip("torch")
    from emad._ema.trainer import EngineTrainer
    from emad.torch import ModelEMA

    model = torch.nn.Linear(2, 1, bias=False)

    def train(value):
        torch.nn.init.zeros_(model.weight)
        with ModelEMA(model, name=NAME, client=client, resume="never") as ema:
            for step in (1, 2, 3):
                torch.nn.init.constant_(model.weight, value + step / 4)
                ema.update(model)
        return client.history(NAME)["run"]["id"]

    def search(value):
        """Returns the bytes that a new job's search among the archived runs has read, and what it has found."""
        found, recognize = [], EngineTrainer.recognize_archived

        def counted(trainer, *arguments):
            before = bytes_read(process)
            answer = recognize(trainer, *arguments)
            found.append((bytes_read(process) - before, answer))
            return answer

        torch.nn.init.constant_(model.weight, value)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(EngineTrainer, "recognize_archived", counted)
            with ModelEMA(model, name=NAME, client=client) as ema:
                ema.state_dict()
        return found[0]

    with emad.Client(process.url) as client:
        runs = [train(value) for value in range(3)]
        short, _ = search(-1)
        runs += [train(value) for value in range(3, 24)]
        if restarts:
            assert process.stop() == 0
            process.start()
            client.history(NAME)
        assert search(-1)[0] < 2 * short
        for value, run, step in [(0.75, runs[0], 3), (7.25, runs[7], 1), (22.5, runs[22], 2), (0, runs[22], 0)]:
            count, answer = search(value)
            assert count < 2 * short and (answer.run, answer.step) == (run, step)


def test_the_size_of_snapshots_is_right_when_the_tensors_have_changed(process):
    def train(count, steps, **options):
        tensors = {f"w{i}": np.zeros(4096, np.float32) for i in range(count)}
        with client.trainer(NAME, tensors, profiles={"ema": "constant:decay=0.5,snapshot=1"}, **options) as trainer:
            for step in steps:
                trainer.push(step, tensors, wait=True)
                until(lambda: not client.show(NAME)["snapshot_pending"])
        until(lambda: client.show(NAME)["checkpoint"]["step"] == steps[-1])
        files = [path for path in (process.directory / "state").glob("*/net/**/*") if path.is_file()]
        assert client.show(NAME)["disk_bytes"] == sum(path.stat().st_size for path in files if path.name != ".reads")

    with emad.Client(process.url) as client:
        train(1, range(1, 6))
        train(2, range(6, 9), resume="adapt", start_step=5)

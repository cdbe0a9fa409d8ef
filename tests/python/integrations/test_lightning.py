"""emad.lightning.EMACallback beside Lightning's own callback, and in each of its ways to train with several processes."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import emad.torch
import pytest
import torch
from conftest import WAIT_SECONDS
from ranks import run_ranks

pytest.importorskip("lightning")

import lightning_runs
from emad.lightning import EMACallback
from emad.torch import ModelEMA
from lightning_package import Callback, ModelCheckpoint, pl
from lightning_runs import BATCHES, SCHEDULE, Net, train


def EMAWeightAveraging(**arguments: Any) -> Any:
    if not hasattr(pl.callbacks, "EMAWeightAveraging"):
        pytest.skip("Lightning has no such callback before 2.6")
    return pl.callbacks.EMAWeightAveraging(**arguments)


def checkpoint(folder: Path, epoch: int) -> dict[str, Any]:
    return torch.load(folder / f"epoch={epoch}.ckpt", weights_only=True)


def assert_close(found: dict[str, torch.Tensor], expected: dict[str, torch.Tensor]) -> None:
    assert found.keys() == expected.keys()
    for name, tensor in expected.items():
        if tensor.is_floating_point():  # Lightning averages counters, too
            torch.testing.assert_close(found[name], tensor, rtol=1e-5, atol=1e-6)


@pytest.fixture
def callback(daemon: Any, name: str) -> EMACallback:
    return EMACallback(name, schedule=SCHEDULE, url=daemon.url)


def test_it_does_what_lightning_s_own_callback_does(callback: EMACallback, tmp_path: Path) -> None:
    ours = train(tmp_path / "ours", callback, 2)
    theirs = train(tmp_path / "theirs", EMAWeightAveraging(decay=0.75), 2)
    assert ours.losses == pytest.approx(theirs.losses, rel=1e-4)
    for epoch in range(2):
        found, expected = checkpoint(tmp_path / "ours", epoch), checkpoint(tmp_path / "theirs", epoch)
        assert_close(found["state_dict"], expected["state_dict"])
        assert_close(found["current_model_state"], expected["current_model_state"])
        assert found["averaging_state"] == expected["averaging_state"]
    assert_close(ours.state_dict(), theirs.state_dict())


def test_lightning_s_own_callback_runs_with_emad_s_class(
    daemon: Any, name: str, tmp_path: Path, monkeypatch: Any
) -> None:
    """Lightning's callback averages by torch's AveragedModel, and swaps its values with the model's around each validation."""
    theirs = train(tmp_path / "theirs", EMAWeightAveraging(decay=0.75), 2)
    averaged = functools.partial(emad.torch.AveragedModel, name=name, url=daemon.url)
    monkeypatch.setattr(pl.callbacks.weight_averaging, "AveragedModel", averaged)
    ours = train(tmp_path / "ours", EMAWeightAveraging(decay=0.75), 2)
    assert ours.losses == pytest.approx(theirs.losses, rel=1e-4)
    assert_close(ours.state_dict(), theirs.state_dict())
    for epoch in range(2):
        assert_close(
            checkpoint(tmp_path / "ours", epoch)["state_dict"], checkpoint(tmp_path / "theirs", epoch)["state_dict"]
        )


def swa() -> Callback:
    return pl.callbacks.StochasticWeightAveraging(0.1)


@pytest.mark.parametrize("second", [EMACallback, EMAWeightAveraging, swa])
def test_a_second_averaging_callback_is_refused_before_the_first_step(
    callback: EMACallback, tmp_path: Path, second: Any
) -> None:
    net = Net()
    before = net.layers[0].weight.detach().clone()
    with pytest.raises(ValueError, match="profiles="):
        train(tmp_path, callback, 1, net, more=[second()])
    assert torch.equal(net.layers[0].weight, before)


def test_a_training_is_continued_exactly(callback: EMACallback, tmp_path: Path) -> None:
    """Also where the daemon's average is beyond the checkpoint, and from a checkpoint of Lightning's own callback."""
    whole = train(tmp_path / "whole", callback, 3)
    resumed = train(tmp_path / "resumed", callback, 3, resume=tmp_path / "whole" / "epoch=0.ckpt")
    assert resumed.losses == whole.losses[BATCHES:]
    for part in ("state_dict", "current_model_state"):
        found, expected = (checkpoint(tmp_path / name, 2)[part] for name in ("resumed", "whole"))
        assert all(torch.equal(found[name], expected[name]) for name in expected)

    train(tmp_path / "theirs", EMAWeightAveraging(decay=0.75), 1)
    adopted = train(tmp_path / "adopted", callback, 3, resume=tmp_path / "theirs" / "epoch=0.ckpt")
    assert adopted.losses == pytest.approx(resumed.losses, rel=1e-4)


class WithAdam(Net):
    def __init__(self, has_adapter: bool) -> None:
        torch.manual_seed(0)
        super().__init__()
        if has_adapter:
            peft = pytest.importorskip("peft")
            layers = [name for name, layer in self.named_modules() if isinstance(layer, torch.nn.Linear)]
            peft.inject_adapter_in_model(peft.LoraConfig(r=2, target_modules=layers), self)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), 0.03)


@pytest.mark.long
@pytest.mark.parametrize("has_adapter", [False, True], ids=["full", "lora"])
def test_two_resumes_write_the_checkpoints_of_a_job_without_emad(
    daemon: Any, name: str, tmp_path: Path, has_adapter: bool
) -> None:
    assert_equal = functools.partial(torch.testing.assert_close, rtol=0, atol=0)
    averaging = functools.partial(EMACallback, name, schedule=SCHEDULE, url=daemon.url)
    train(tmp_path / "whole", averaging(), 3, WithAdam(has_adapter))
    for epoch in range(3):
        for job, kind in (("plain", Callback), ("resumed", averaging)):
            train(
                tmp_path / job,
                kind(),
                epoch + 1,
                WithAdam(has_adapter),
                tmp_path / job / f"epoch={epoch - 1}.ckpt" if epoch else None,
            )
        plain, resumed, whole = (checkpoint(tmp_path / job, epoch) for job in ("plain", "resumed", "whole"))
        assert_equal(resumed["current_model_state"], plain["state_dict"])
        assert_equal(resumed["optimizer_states"][0]["state"], plain["optimizer_states"][0]["state"])
        assert_equal(resumed["state_dict"], whole["state_dict"])
    assert sorted(path.name for path in tmp_path.glob("resumed/*")) == sorted(
        path.name for path in tmp_path.glob("plain/*")
    )

    # A script without the callback needs the raw weights as the state_dict, as integrations.md says.
    first = checkpoint(tmp_path / "whole", 0)
    torch.save({**first, "state_dict": first["current_model_state"]}, tmp_path / "raw.ckpt")
    train(tmp_path / "without", Callback(), 3, WithAdam(has_adapter), tmp_path / "raw.ckpt")
    assert_equal(checkpoint(tmp_path / "without", 2)["state_dict"], plain["state_dict"])


def test_a_checkpoint_of_weights_alone_has_the_average(callback: EMACallback, tmp_path: Path) -> None:
    """The metric that chose the checkpoint was measured with this average."""
    saver = ModelCheckpoint(
        tmp_path / "weights",
        "{epoch}",
        save_top_k=-1,
        save_weights_only=True,
        save_on_train_epoch_end=False,
        mode="max",
    )
    net = train(tmp_path / "whole", callback, 2, more=[saver])
    for epoch in range(2):
        found = checkpoint(tmp_path / "weights", epoch)
        assert_close(found["state_dict"], checkpoint(tmp_path / "whole", epoch)["state_dict"])
        assert "current_model_state" not in found
    assert "on_save_checkpoint" not in vars(net)


class Logging(Net):
    def training_step(self, batch: list[torch.Tensor], index: int) -> torch.Tensor:
        loss = super().training_step(batch, index)
        self.log("train_loss", loss)
        return loss

    def validation_step(self, batch: list[torch.Tensor], index: int) -> None:
        super().validation_step(batch, index)
        self.log("val_loss", self.losses[-1])


def test_what_a_validation_logs_are_scores_of_the_average(
    callback: EMACallback, daemon: Any, name: str, tmp_path: Path
) -> None:
    losses = train(tmp_path, callback, 2, Logging()).losses
    with emad.Client(daemon.url) as client:
        scores = client.scores(name)
    assert scores.keys() == {"val_loss"}
    means = [sum(losses[first : first + BATCHES]) / BATCHES for first in (0, BATCHES)]
    assert [row["value"] for row in scores["val_loss"]["scores"]] == pytest.approx(means, rel=1e-5)


def test_a_training_goes_on_without_its_daemon(own_daemon: Any, name: str, tmp_path: Path) -> None:
    class Killer(Callback):
        def on_train_epoch_start(self, trainer: Any, _module: Any) -> None:
            if trainer.current_epoch == 1:
                own_daemon.kill()

    callback = EMACallback(name, url=own_daemon.url)
    with pytest.warns(RuntimeWarning) as warned:
        net = train(tmp_path, callback, 2, more=[Killer()])
    said = " ".join(str(one.message) for one in warned)
    assert all(
        what in said for what in ("training continues", "this validation", "this checkpoint", "the module keeps")
    )
    assert len(net.losses) == 2 * lightning_runs.BATCHES
    assert checkpoint(tmp_path, 1).keys() & {"state_dict", "averaging_state"} == {"state_dict"}


def test_ranks_validate_with_one_average_and_continue_it(daemon: Any, tmp_path: Path) -> None:
    seconds = WAIT_SECONDS * len(lightning_runs.STRATEGIES)
    said = run_ranks(daemon, [lightning_runs.__file__, str(tmp_path)], seconds=seconds)
    losses = [
        [line for line in lines.splitlines() if line.partition(" ")[0] in lightning_runs.STRATEGIES] for lines in said
    ]
    assert losses[0] == losses[1]
    assert len(losses[0]) == len(lightning_runs.STRATEGIES)


def test_a_checkpoint_that_a_hook_loads_after_training_gives_its_ema(callback: EMACallback, tmp_path: Path) -> None:
    class LoadsBest(Callback):
        def on_train_end(self, trainer: Any, pl_module: Any) -> None:
            loaded = checkpoint(tmp_path, 0)
            pl_module.on_load_checkpoint(loaded)
            pl_module.load_state_dict(loaded["state_dict"])

    net = train(tmp_path, callback, 2, more=[LoadsBest()])
    assert_close(net.state_dict(), checkpoint(tmp_path, 0)["state_dict"])


@pytest.mark.filterwarnings("error::emad.EmadWarning")
def test_a_module_may_update_its_own_ema_in_training_step(client: Any, name: str, tmp_path: Path, caplog: Any) -> None:
    class Own(Net):
        def on_train_start(self) -> None:
            options = {"schedule": "constant:decay=0.5", "name": name, "client": client}
            self.ema = ModelEMA(self.layers, optimizer=self.trainer.optimizers, **options)
            self.expected = self.layers[0].weight.detach().clone()

        def training_step(self, *arguments: Any) -> torch.Tensor:
            self.ema.update(self.layers)
            self.expected.lerp_(self.layers[0].weight.detach(), 0.5)
            return super().training_step(*arguments)

    net = train(tmp_path, Callback(), 3, Own())
    with net.ema:
        torch.testing.assert_close(net.ema.state_dict()["ema"]["0.weight"], net.expected)
    assert not [record for record in caplog.records if record.name == "emad"]

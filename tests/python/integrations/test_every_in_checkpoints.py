"""The callbacks keep what every="auto" has chosen in their checkpoints, so that a resumed run takes the same snapshots."""

import functools
from unittest import mock

import pytest

pytest.importorskip("lightning")
pytest.importorskip("transformers")

import emad.lightning
import emad.transformers
import lightning_runs
from emad._push.every import Every
from test_transformers import trainer_of


def with_lightning(folder, name, url, earlier):
    resume = earlier and earlier / "epoch=0.ckpt"
    lightning_runs.train(
        folder, emad.lightning.EMACallback(name, url=url, every="auto"), 2 if earlier else 1, resume=resume
    )


def with_transformers(folder, name, url, earlier):
    with mock.patch("test_transformers.EMACallback", functools.partial(emad.transformers.EMACallback, every="auto")):
        trainer = trainer_of(folder, name, url, decay=0.999)  # a shorter EMA would not allow every=2
    trainer.train(resume_from_checkpoint=earlier and str(earlier / "checkpoint-4"))


@pytest.mark.parametrize("train", [with_lightning, with_transformers])
def test_a_resumed_run_keeps_the_choice(daemon, name, tmp_path, monkeypatch, train):
    monkeypatch.setattr(Every, "watch", lambda every, *_: every.load(2))  # as on a GPU whose copies do not keep up
    train(tmp_path / "first", name, daemon.url, None)
    used = set()
    monkeypatch.setattr(Every, "watch", lambda every, *_: used.add(every.value))
    train(tmp_path / "second", name, daemon.url, tmp_path / "first")
    assert used == {2}

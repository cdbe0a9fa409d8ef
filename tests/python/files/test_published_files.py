"""Files that people publish do not name the host on which they were made."""

import random
import socket

import pytest

torch = pytest.importorskip("torch")

import emad.torch


def test_an_ema_without_a_name_saves_no_host_and_leaves_the_seeds_alone(client, model, monkeypatch, tmp_path):
    monkeypatch.setattr(socket, "gethostname", lambda: "private-desk")
    names, seeds = set(), (random.getstate(), torch.get_rng_state().tolist())
    for kind in (emad.torch.ModelEMA, emad.torch.AveragedModel, emad.torch.EMA):
        for _ in range(2):
            with kind(model, client=client) as ema:
                torch.save(ema.state_dict(), tmp_path / f"{len(names)}.pt")
                ema.save(tmp_path / f"{len(names)}.safetensors")
                names.add(ema.name)
    assert len(names) == 6 and seeds == (random.getstate(), torch.get_rng_state().tolist())
    assert [file for file in tmp_path.iterdir() if b"private-desk" in file.read_bytes()] == []

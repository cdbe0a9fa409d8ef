"""A run that is removed while it is training comes back, and its job is told that, and of no restart."""

import warnings

import pytest

torch = pytest.importorskip("torch")
import emad.torch


def test_the_job_is_told_of_each_removal(client, name):
    model = torch.nn.Linear(1, 1)
    with emad.torch.ModelEMA(model, schedule="constant:decay=0.5", name=name, client=client) as ema:
        for value in (1, 2):
            ema.update(model)
            ema.flush()
            client.remove(name)
            torch.nn.init.constant_(model.weight, value)
            with warnings.catch_warnings(record=True) as said:
                warnings.simplefilter("always")
                for _ in range(2):
                    ema.update(model)
                    ema.flush()
            (warning,) = said
            assert warning.category is emad.ResumeWarning
            assert "removed" in str(warning.message) and "restart" not in str(warning.message)
            assert ema.ema.weight == value

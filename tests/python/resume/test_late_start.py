"""A job passes updates=N, and loads the model and the EMA only after it has constructed the EMA."""

import pytest
import torch
from ema_classes import Training


@pytest.mark.filterwarnings("ignore::emad.ResumeWarning")
@pytest.mark.parametrize("order", ["model ema", "ema read model", "model state", "model optimizer ema"])
@pytest.mark.parametrize("has_run", [False, pytest.param(True, marks=pytest.mark.long)])
def test_no_profile_starts_from_the_random_weights(client, name, has_run, order):
    options = {"client": client, "profiles": {"slow": "constant:decay=0.999", "mean": "swa"}, "posthoc": 100}
    earlier = Training("ModelEMA", seed=1, name=name if has_run else None, **options).train(1)
    earlier.ema.close()
    job = Training("ModelEMA", name=name, updates=1000, **options)
    saved = {key: torch.full_like(value, 5) for key, value in job.model.state_dict().items()}
    actions = {
        "model": lambda: job.model.load_state_dict(saved),
        "optimizer": lambda: job.optimizer.load_state_dict(earlier.optimizer.state_dict()),
        "ema": lambda: job.ema.ema.load_state_dict(saved),
        "state": lambda: job.ema.load_state_dict({"ema": saved, "updates": 1000}),
        "read": job.ema.state_dict,
    }
    with job.ema:
        for action in order.split():
            actions[action]()
        job.optimizer.param_groups[0]["lr"] = 1e-6
        job.train(2).ema.flush()
    for row in client.show(name)["profiles"]:
        with client.view(name, row["name"]) as view:
            assert (view.step, view["0.weight"].mean()) == (1002, pytest.approx(5, abs=0.01)), row["name"]

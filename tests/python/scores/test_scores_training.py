"""Scores that a training script gives by itself."""

import copy
import math

import emad
import pytest
import torch
from conftest import WAIT_SECONDS
from emad.torch import AveragedModel, ExponentialMovingAverage, ModelEMA
from users_script import bring_back


def test_a_score_is_of_the_weights_that_the_model_has_in_the_block(client, name, model):
    def norm():
        return math.sqrt(sum(float(torch.sum(parameter.detach() ** 2)) for parameter in model.parameters()))

    with ModelEMA(model, 0.5, name=name, client=client, profiles={"raw": "raw"}) as ema:
        for _ in range(2):
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.add_(1)
            ema.update(model)
        for profile in ("ema", "raw"):
            with ema.average_parameters(model, profile):
                ema.score(norm=norm())
        ema.score(norm_again=norm(), profile="raw")
        scores = client.scores(name)
    found = {row["profile"]: row["value"] for row in scores["norm"]["scores"]}
    assert found["ema"] != found["raw"] == norm()
    assert [(row["profile"], row["value"]) for row in scores["norm_again"]["scores"]] == [("raw", norm())]


class Training:
    """A script that keeps the average in its own checkpoints. A step's accuracy is given."""

    def __init__(self, client, name, kind, checkpoint=None):
        torch.manual_seed(0)
        self.model, half = torch.nn.Linear(3, 2), "constant:decay=0.5"
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.1)
        options = {"name": name, "client": client, "optimizer": self.optimizer}
        if kind is ModelEMA:
            self.average = ModelEMA(self.model, schedule=half, **options)
        elif kind is AveragedModel:
            self.average = AveragedModel(self.model, avg_fn=half, **options)
        else:
            self.average = ExponentialMovingAverage(self.model.parameters(), 0.5, **options)
        self.step = 0
        if checkpoint:
            self.step = checkpoint["step"]
            self.model.load_state_dict(checkpoint["model"])
            self.average.load_state_dict(checkpoint["average"])

    def train(self, *accuracies):
        for accuracy in accuracies:
            self.step += 1
            self.model(torch.full((1, 3), float(self.step))).sum().backward()
            self.optimizer.step()
            update = getattr(self.average, "update_parameters", getattr(self.average, "update", None))
            update(*() if isinstance(self.average, ExponentialMovingAverage) else (self.model,))
            self.average.score(accuracy=accuracy)
        return copy.deepcopy(
            {"step": self.step, "model": self.model.state_dict(), "average": self.average.state_dict()}
        )


@pytest.mark.parametrize("kind", [ModelEMA, AveragedModel, ExponentialMovingAverage])
def test_a_training_that_loads_its_own_checkpoint_keeps_the_scores_up_to_there(own_daemon, name, kind):
    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client:

        def scored():
            with client.view(name, best="accuracy") as best:
                return [row["step"] for row in client.scores(name)["accuracy"]["scores"]], best.step, best.state_dict()

        training = Training(client, name, kind)
        checkpoint = training.train(1, 9, 2)
        earlier = scored()
        assert earlier[:2] == ([1, 2, 3], 2)
        training.train(10, 4)
        own_daemon.kill()
        own_daemon.start()
        for _ in range(2):  # the job is killed once more before it has made a step
            training.average.close()
            training = Training(client, name, kind, checkpoint)
            training.average.flush()
            steps, best, state = scored()
            assert (steps, best) == earlier[:2]
            assert all(torch.equal(state[key], earlier[2][key]) for key in state)
        training.train(3, 11)
        assert scored()[:2] == ([1, 2, 3, 4, 5], 5)
        training.average.close()
        bring_back(client, name)
        assert scored()[1] == 4

"""The bias-corrected average, against its definition written with PyTorch's own operations."""

import json
import subprocess
from pathlib import Path
from typing import Any

import emad
import pytest
from conftest import WAIT_SECONDS

torch = pytest.importorskip("torch")

from emad.torch import ModelEMA
from models import adds_products_unrounded

State = dict[str, torch.Tensor]
SETTINGS = {
    "update_freq": 2, "ema_power": 0.5, "bias_power": 0.2, "lag": 10, "update_after": 3, "multiplier": 0.2,
    "min_ema_multiplier": 0.27,
}  # fmt: skip


class Definition:
    """BEMA as TRL's callback computes it at the end of each step."""

    def __init__(self, weights: State, **settings: Any) -> None:
        self.settings = {**SETTINGS, **settings}
        self.start, self.average, self.corrected = (
            {name: value.clone() for name, value in weights.items()} for _ in range(3)
        )

    def follow(self, step: int, weights: State) -> None:
        own = self.settings
        since, age = step - own["update_after"], own["lag"] + own["multiplier"] * step
        if since <= 0:  # the callback does so in the last of these steps alone, and does not use them before
            self.start, self.average = ({name: value.clone() for name, value in weights.items()} for _ in range(2))
        if since <= 0 or since % own["update_freq"] != 0:
            return
        beta, alpha = max(age ** -own["ema_power"], own["min_ema_multiplier"]), age ** -own["bias_power"]
        for name, value in weights.items():
            self.average[name].mul_(1 - beta).add_(value, alpha=beta)
            self.corrected[name] = self.average[name] + alpha * (value - self.start[name])

    def check(self, client: emad.Client, model: str) -> None:
        for profile, expected in (("ema", self.corrected), ("ema-average", self.average), ("ema-start", self.start)):
            with client.view(model, profile) as view:
                for name, value in expected.items():
                    assert_same(torch.from_numpy(view[name].copy()), value)


def assert_same(value: torch.Tensor, expected: torch.Tensor) -> None:
    """To the bit in single precision, unless this processor has PyTorch round a product before it adds it."""
    if value.dtype == torch.float32 and adds_products_unrounded():
        assert torch.equal(value, expected)
    else:
        torch.testing.assert_close(value, expected, rtol=0, atol=1e-6 if value.dtype == torch.float32 else 1e-14)


def weights_at(step: int) -> State:
    generator = torch.Generator().manual_seed(step)
    return {
        "head.weight": torch.randn(700, 3, generator=generator),
        "head.bias": torch.randn(37, generator=generator),
        "head.scale": torch.randn(9, generator=generator, dtype=torch.float64),
    }


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:emad")  # of the daemon that is killed
def test_equals_its_definition_also_behind_a_restart_and_a_rollback(own_daemon, emactl, tmp_path):
    definition, back = Definition(weights_at(0)), 7
    profiles = {"ema": "bema:device=cpu," + ",".join(f"{key}={value}" for key, value in SETTINGS.items())}
    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client:
        with client.trainer("net", weights_at(0), profiles=profiles) as trainer:
            trainer.push(0, weights_at(0), wait=True)
            for step in range(1, 12):
                definition.follow(step, weights_at(step))
                trainer.push(step, weights_at(step), wait=True)
                definition.check(client, "net")
                if step == back:
                    client.checkpoint("net")
                    own_daemon.kill()
                    own_daemon.start()
                    definition.check(client, "net")
        assert client.rollback("net", back).step == back
        with client.trainer("net", weights_at(0), profiles=profiles) as trainer:
            for step in range(back + 1, 12):
                trainer.push(step, weights_at(step), wait=True)
        definition.check(client, "net")
    file = tmp_path / "average.safetensors"
    subprocess.run([emactl, "--socket", own_daemon.url, "export", "net", "-o", file], check=True, timeout=WAIT_SECONDS)
    assert_same(read(file, "head.weight", (700, 3)), definition.corrected["head.weight"])


def read(file: Path, name: str, shape: tuple[int, ...]) -> torch.Tensor:
    blob = file.read_bytes()
    header = 8 + int.from_bytes(blob[:8], "little")
    begin, end = json.loads(blob[8:header])[name]["data_offsets"]
    return torch.frombuffer(bytearray(blob[header + begin : header + end]), dtype=torch.float32).reshape(shape)


def test_begins_where_another_average_was(client, name):
    with client.trainer(name, weights_at(0), profiles=["ema=constant:decay=0.5"]) as trainer:
        for step in range(3):
            trainer.push(step, weights_at(step), wait=True)
        client.set_profiles(name, ["ema=bema:update_freq=2"])
        trainer.push(3, weights_at(3), wait=True)
        definition = Definition(weights_at(3), update_freq=2, update_after=0, min_ema_multiplier=0.0, multiplier=1)
        with client.view(name, "ema") as view:
            expected = weights_at(0)["head.bias"] / 4 + weights_at(1)["head.bias"] / 4 + weights_at(2)["head.bias"] / 2
            torch.testing.assert_close(torch.from_numpy(view["head.bias"].copy()), expected)
        for step in (4, 5, 6):
            definition.follow(step, weights_at(step))
            trainer.push(step, weights_at(step), wait=True)
            definition.check(client, name)


def test_a_model_may_push_only_what_counts(client, name):
    """With every=, the weights are copied where the average takes them, and not in between."""
    torch.manual_seed(0)
    model = torch.nn.Linear(50, 7)
    settings = {"update_freq": 4, "update_after": 0, "min_ema_multiplier": 0.0, "multiplier": 1}
    definition = Definition({key: value.detach() for key, value in model.state_dict().items()}, **settings)
    with ModelEMA(model, name=name, client=client, schedule="bema:update_freq=4", every=4) as ema:
        for step in range(1, 14):
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.add_(torch.randn_like(parameter))
            ema.update(model)
            definition.follow(step, {key: value.detach() for key, value in model.state_dict().items()})
        ema.flush()
        definition.check(client, name)


def test_the_averages_that_bema_is_made_of_come_and_go_with_it(client, name):
    def profiles() -> list[str]:
        return [row["name"] for row in client.show(name)["profiles"]]

    def refused(*words: str) -> None:
        assert all(word in str(error.value) for word in words), error.value

    state = {"w": torch.ones(3)}
    with client.trainer(name, state, profiles=["slow=constant", "ema=bema"]) as trainer:
        trainer.push(0, state, wait=True)
    assert profiles() == ["slow", "ema", "ema-average", "ema-start"]
    with client.trainer(name, state, profiles=["slow=constant", "ema=bema"]) as trainer:
        assert trainer.resumed
        trainer.seed("ema", {"w": torch.full((3,), 5.0)}, updates=9)
    for profile, value in {"slow": 1, "ema": 5, "ema-average": 5, "ema-start": 5}.items():
        with client.view(name, profile) as view:
            assert set(view["w"]) == {value}
    with pytest.raises(emad.Error) as error:
        client.remove_profile(name, "ema-start")
    refused("'ema-start'", "remove 'ema'")
    with pytest.raises(emad.Error) as error:
        client.set_profiles(name, ["own=bema:part=average"])
    refused("'own'", "part=")
    with pytest.raises(emad.Error) as error:
        client.set_profiles(name, ["more=bema", "more-start=swa"])
    refused("'more-start'")
    client.remove_profile(name, "slow")
    with pytest.raises(emad.Error) as error:
        client.remove_profile(name, "ema")
    refused("only profile")
    client.set_profiles(name, ["ema=yolo"])
    assert profiles() == ["ema"]

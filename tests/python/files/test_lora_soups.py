"""LoRA adapters are averaged only if they are known to share their scale."""

import json
import types

import emad.torch
import pytest
import torch
from pages import upgrade_step
from safetensors.torch import save_file

USAGE, DATA = 64, 65


def adapted(seed, alpha):
    """Has the names and the attribute that PEFT gives a model. An alpha of None records nothing, as 0.9.0 did."""
    torch.manual_seed(0)
    layer = torch.nn.ModuleDict(
        {f"lora_{part}": torch.nn.ModuleDict({"default": torch.nn.Linear(2, 2, False)}) for part in "AB"}
    )
    torch.nn.init.constant_(layer.lora_B.default.weight, seed)
    model = torch.nn.ModuleDict({"q": layer})
    if alpha is not None:
        model.peft_config = {"default": types.SimpleNamespace(lora_alpha=alpha, r=2)}
    return model


@pytest.fixture
def train(daemon, name, tmp_path):
    def call(seed, alpha, saved_alpha=None):
        model, directory = adapted(seed, alpha), tmp_path / str(seed)
        with emad.torch.ModelEMA(model, name=f"{name}-{seed}", url=daemon.url, tau=0) as ema:
            ema.update(model)
        directory.mkdir()
        saved = {key.replace(".default", ""): one for key, one in model.state_dict().items()}
        save_file(saved, directory / "adapter_model.safetensors")
        (directory / "adapter_config.json").write_text(json.dumps({"lora_alpha": saved_alpha or alpha, "r": 2}))
        return f"{name}-{seed}"

    return call


def test_runs_and_their_exports_merge_only_with_one_scale(run, train, tmp_path):
    runs = train(1, 8), train(2, 8.0), train(3, 16)
    files = [tmp_path / f"{index}.safetensors" for index in range(3)]
    for one, file in zip(runs, files):
        assert run("export", one, "-o", file).returncode == 0
    for inputs in (runs, files):
        assert [run("merge", *inputs[:count], "-n").returncode for count in (2, 3)] == [0, DATA]
    for base, status in (("3", USAGE), ("2", 0)):
        assert run("merge", *runs[:2], "--like", tmp_path / base, "-o", tmp_path / "soup").returncode == status
    assert run("export", runs[0], "--like", tmp_path / "3", "-o", tmp_path / "out").returncode == USAGE


@pytest.mark.parametrize(("kind", "update"), [("EMAModel", "step"), ("ExponentialMovingAverage", "update")])
def test_the_classes_with_a_list_record_the_scale_of_their_module(run, daemon, name, kind, update):
    runs = [f"{name}-{seed}" for seed in range(3)]
    for seed, alpha in enumerate((8, 8, 16)):
        model = adapted(seed, alpha)
        with getattr(emad.torch, kind)(model.parameters(), 0.9, module=model, name=runs[seed], url=daemon.url) as ema:
            getattr(ema, update)(model.parameters())
    assert [run("merge", *runs[:count], "-n").returncode for count in (2, 3)] == [0, DATA]


@pytest.mark.parametrize(("alpha", "status"), [(8, 0), (16, DATA)])
def test_runs_without_a_record_are_merged_through_their_adapters(run, train, tmp_path, alpha, status):
    runs = train(1, None, 8), train(2, None, alpha)
    refused = run("merge", *runs, "-n")
    assert refused.returncode == DATA and "--like" in refused.stderr
    assert run("merge", runs[0], f"{runs[0]}@1", "--weights", "1,1", "-n").returncode == 0
    (like,) = upgrade_step("refuses LoRA runs with different scales")
    for seed, one in enumerate(runs, 1):
        assert run("export", one, like, tmp_path / str(seed), "-o", tmp_path / f"ema-{seed}").returncode == 0
    assert run("merge", tmp_path / "ema-1", tmp_path / "ema-2", "-o", tmp_path / "soup").returncode == status


@pytest.mark.parametrize(("alpha", "status"), [(8.0, 0), (16.0, DATA)])
def test_kohyas_scales_must_be_equal(run, tmp_path, alpha, status):
    files = [tmp_path / f"{index}.safetensors" for index in range(2)]
    for index, (file, own) in enumerate(zip(files, (8.0, alpha))):
        factors = {"q.lora_down.weight": torch.ones(2, 2), "q.lora_up.weight": torch.full((2, 2), float(index))}
        save_file({**factors, "q.alpha": torch.tensor(own), "gate.alpha": torch.tensor(float(index))}, file)
    assert run("merge", *files, "-o", tmp_path / "soup.safetensors").returncode == status

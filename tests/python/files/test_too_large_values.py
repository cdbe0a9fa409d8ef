"""No command writes infinity for a weight that is too large for the dtype of its output."""

import shlex

import emad
import emad.torch
import pytest
import torch

safetensors = pytest.importorskip("safetensors.torch")

STATE = {"w": torch.tensor([1.0, 7e4, -7e4]), "mask": torch.tensor([0.0, -1e9])}


@pytest.fixture
def work(client, name, tmp_path):
    """A directory that has only a base in float16, and a run that does not fit into that."""
    with client.trainer(name, STATE, profiles={"ema": "raw"}) as trainer:
        trainer.push(1, STATE, wait=True)
    base = tmp_path / "work" / "base"
    base.mkdir(parents=True)
    safetensors.save_file({key: torch.zeros_like(one).half() for key, one in STATE.items()}, base / "model.safetensors")
    return base.parent


@pytest.mark.parametrize(
    "command",
    [
        "export -o out.safetensors --dtype f16",
        "export -o out.safetensors --dtype f8_e4m3",
        "export -o out --like base",
        "watch -u 1 --dtype f16 -x 'touch evaluated; : {file}'",
        "watch -u 1 --like base -x 'touch evaluated; : {dir}'",
    ],
)
def test_emactl_refuses_and_a_wider_dtype_works(run, name, work, command):
    verb, *arguments = shlex.split(command)
    refused = run(verb, name, *arguments, cwd=work)
    assert refused.returncode != 0
    assert "tensor 'w' is too large for" in refused.stderr
    assert [path.name for path in work.iterdir()] == ["base"]
    wider = {key: torch.zeros_like(one).bfloat16() for key, one in STATE.items()}
    safetensors.save_file(wider, work / "base" / "model.safetensors")
    arguments = ["bf16" if word in ("f16", "f8_e4m3") else word for word in arguments]
    assert run(verb, name, *arguments, cwd=work).returncode == 0


def test_watch_does_not_ignore_a_dtype_beside_a_base(run, name, work):
    refused = run("watch", name, "-u", 1, "--like", "base", "--dtype", "bf16", "-x", "true {dir}", cwd=work)
    assert (refused.returncode, "cannot be combined" in refused.stderr) == (64, True)


@pytest.mark.parametrize("file", ["out.safetensors", "out.pt"])
def test_python_refuses_and_keeps_the_earlier_file(client, name, work, file):
    (work / file).write_text("earlier")
    with pytest.raises(emad.LimitError, match="tensor 'w' is too large for F16"):
        client.export(name, None, work / file, dtype=torch.float16)
    assert (work / file).read_text() == "earlier"


def test_a_loaded_state_is_refused_before_it_reaches_the_daemon(client, name, tmp_path):
    model, work = torch.nn.Linear(1, 1), tmp_path / "work"
    work.mkdir()
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        ema.update(model)
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        ema.load_state_dict({"ema": {"weight": torch.tensor([[7e4]]), "bias": torch.zeros(1)}, "updates": 5})
        with pytest.raises(emad.LimitError, match="tensor 'weight' is too large for F16"):
            ema.save(work / "out.safetensors", dtype=torch.float16)
    assert not list(work.iterdir())

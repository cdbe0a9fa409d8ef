"""The scripts of client/examples for frameworks run as they are, and what they write is the EMA."""

import emad
import pytest
import torch
from example_scripts import environment_of, run_example
from pages import missing_output

# The script, the library that it needs, its EMA's name and last step, and the file in which it leaves the EMA.
SCRIPTS = [
    ("lightning_callback.py", "lightning", "examples/lightning", 24, None),
    ("hf_trainer.py", "transformers", "examples/trainer", 10, "averaged/model.safetensors"),
    ("lora.py", "peft", "examples/lora", 20, "adapter-ema/adapter_model.safetensors"),
    ("diffusers_unet.py", "diffusers", "examples/unet", 10, "unet_ema/diffusion_pytorch_model.safetensors"),
]


@pytest.mark.parametrize(("script", "library", "name", "step", "file"), SCRIPTS, ids=[row[1] for row in SCRIPTS])
def test_the_example_runs(own_daemon, emactl, tmp_path, script, library, name, step, file):
    pytest.importorskip(library)
    printed = "\n".join(run_example(script, environment_of(own_daemon, emactl), tmp_path / "work"))
    assert library != "lightning" or missing_output("client/docs/integrations.md", "## Lightning", printed) == [], (
        printed
    )
    with emad.Client(own_daemon.url) as client, client.view(name) as view:
        assert view.step == step
        if file:
            saved = pytest.importorskip("safetensors.torch").load_file(tmp_path / "work" / file)
            ema = {
                key.replace(".default.", "."): value for key, value in view.state_dict().items()
            }  # PEFT drops the adapter's name
            assert saved and all(torch.equal(value, ema[key]) for key, value in saved.items())

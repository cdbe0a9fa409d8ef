"""--like with checkpoints as their authors published them, and the fine-tuning guide. `make check-hub` runs this, and downloads 3 GB."""

import os
import re
import shutil
import subprocess
import sys

import pytest
from account import download_variables

if not os.environ.get("EMAD_TEST_HUB"):
    pytest.skip("downloads models: run 'make check-hub'", allow_module_level=True)
os.environ.update(download_variables())  # huggingface_hub reads them when it is imported

import huggingface_hub
import torch
import transformers
from example_scripts import environment_of
from pages import blocks_of, examples
from test_export_like import USAGE, averaged

GUIDE = "client/docs/fine-tuning.md"

# A checkpoint, and the class that fine-tunes it.
CHECKPOINTS = [
    ("HuggingFaceTB/SmolLM2-135M-Instruct", "AutoModelForCausalLM"),
    ("distilbert/distilgpt2", "AutoModelForCausalLM"),
    ("openai-community/gpt2", "AutoModelForCausalLM"),
    ("google-bert/bert-base-uncased", "AutoModelForMaskedLM"),
    ("google-bert/bert-base-uncased", "AutoModel"),
    ("distilbert/distilbert-base-uncased", "AutoModelForSequenceClassification"),
    ("sentence-transformers/all-MiniLM-L6-v2", "AutoModel"),
    ("sentence-transformers/all-MiniLM-L6-v2", "AutoModelForTokenClassification"),
    ("google-t5/t5-small", "AutoModelForSeq2SeqLM"),
    ("google-t5/t5-small", "T5EncoderModel"),
    ("google/vit-base-patch16-224", "AutoModel"),
    ("facebook/dinov2-small", "AutoModelForImageClassification"),
    ("microsoft/resnet-50", "AutoModelForImageClassification"),
    ("openai/whisper-tiny", "AutoModelForSpeechSeq2Seq"),
    ("facebook/wav2vec2-base-960h", "AutoModelForCTC"),
]


def download(checkpoint):
    return huggingface_hub.snapshot_download(checkpoint, allow_patterns=["*.json", "*.txt", "model.safetensors"])


@pytest.mark.parametrize(("checkpoint", "kind"), CHECKPOINTS)
def test_from_pretrained_reads_the_ema(run, client, name, tmp_path, checkpoint, kind):
    model, loading = getattr(transformers, kind).from_pretrained(checkpoint, output_loading_info=True, dtype="auto")
    new = set(loading["missing_keys"])
    for key in new:  # transformers leaves some uninitialized
        model.get_parameter(key).data.normal_()
    state = averaged(model, name, client)
    command = "export", name, "--like", download(checkpoint), "-o", tmp_path / "out"
    if new:
        refused = run(*command)
        assert refused.returncode == USAGE and f"no place for {len(new)} of" in refused.stderr, refused.stderr
        assert not (tmp_path / "out").exists()
    done = run(*command, *(f"--skip={key}" for key in new))
    client.remove(name)
    assert done.returncode == 0 and "warning" not in done.stderr, done.stderr
    for key, value in type(model).from_pretrained(tmp_path / "out", dtype="auto").state_dict().items():
        assert key in new or torch.equal(value, state[key].to(value.dtype)), key
    shutil.rmtree(tmp_path / "out")


@pytest.mark.parametrize(("trained", "other"), [("L6", "L12"), ("L12", "L6")])
def test_a_sibling_of_another_depth_is_refused(run, client, name, tmp_path, trained, other):
    averaged(transformers.AutoModel.from_pretrained(f"sentence-transformers/all-MiniLM-{trained}-v2"), name, client)
    done = run(
        "export", name, "--like", download(f"sentence-transformers/all-MiniLM-{other}-v2"), "-o", tmp_path / "out"
    )
    assert done.returncode == USAGE, done.stderr


def test_the_fine_tuning_guide_runs_as_typed(own_daemon, emactl, tmp_path):
    def shape(text):  # which steps are evaluated depends on the machine's speed
        return re.sub(r"\d[\d.]*( m?s\b)?", "N", text)

    for language, text in examples(GUIDE):
        if language == "python":  # its first line names the file
            (tmp_path / text.split()[1]).write_text(text)
    commands = "".join(text for language, text in examples(GUIDE) if language == "sh")
    environment = environment_of(own_daemon, emactl)
    environment.pop("HF_HUB_OFFLINE", None)
    environment["PATH"] = f"{os.path.dirname(sys.executable)}:{environment['PATH']}"
    with open(tmp_path / "printed", "w") as output:
        ending = "trap 'kill $(jobs -p) 2>/dev/null || true' EXIT\n"
        done = subprocess.run(
            ["bash", "-ec", ending + commands], cwd=tmp_path, env=environment, stdout=output, stderr=output, check=False
        )
    printed = (tmp_path / "printed").read_text()
    shown = [
        line
        for language, text in blocks_of(GUIDE, None)
        if language == "output"
        for line in text.splitlines()
        if line != "..."
    ]
    assert done.returncode == 0 and [line for line in shown if shape(line) not in shape(printed)] == [], printed
    best, loaded = (
        float(re.search(pattern, printed)[1])
        for pattern in (r"test_loss: the lowest is ([\d.]+)", r"loaded: test loss ([\d.]+)")
    )
    assert loaded == pytest.approx(best, abs=1e-4)

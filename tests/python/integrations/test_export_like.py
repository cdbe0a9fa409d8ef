"""emactl export --like writes folders that transformers and diffusers load, whatever they did to the tensors on loading."""

import json
import sys

import emad.torch
import pytest
import torch
from emad._base.safetensors import SAVED_AS
from emad._files import saved_names
from emad._files.weight_files import read_safetensors
from emad._models.saved_as import Trace, rules_of, saved_as
from nodes import running_nodes
from peers import library
from ranks import run_ranks
from safetensors.torch import load_file, save_file

USAGE = 64
SMALL = {"hidden_size": 16, "intermediate_size": 24, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT = {"vocab_size": 32, "num_key_value_heads": 2, **SMALL}

# The class that saves the folder, the class that loads it, and the configuration.
MODELS = {
    "fused-experts": ("MixtralForCausalLM", "MixtralForCausalLM", {"num_local_experts": 12, **TEXT}),
    "renamed": ("ViTForImageClassification", "ViTForImageClassification", {"image_size": 8, "patch_size": 4, **SMALL}),
    "from-base-model": ("MixtralModel", "MixtralForSequenceClassification", {"num_local_experts": 3, **TEXT}),
    "tied": ("LlamaForCausalLM", "LlamaForCausalLM", {"tie_word_embeddings": True, **TEXT}),
}


def averaged(module, name, client):
    """Averages a few random steps, and returns the EMA's state."""
    with emad.torch.ModelEMA(module, schedule="constant:decay=0.5", name=name, client=client) as ema:
        for _ in range(2):
            for parameter in module.parameters():
                parameter.data.add_(torch.randn_like(parameter))
            ema.update(module)
        return ema.state_dict()["ema"]


def assert_has(model, state, prefix=""):
    for key, value in model.state_dict().items():
        assert torch.equal(value, state[prefix + key]), key


@pytest.mark.parametrize("wrapped", [False, True])
@pytest.mark.parametrize("case", MODELS)
def test_transformers_loads_the_average(run, client, name, tmp_path, case, wrapped):
    saving, loading = (getattr(library("transformers"), kind) for kind in MODELS[case][:2])
    saving(saving.config_class(**MODELS[case][2])).save_pretrained(tmp_path / "base", max_shard_size="20KB")
    model = loading.from_pretrained(tmp_path / "base")
    state = averaged(torch.nn.ModuleDict({"net": model}) if wrapped else model, name, client)
    command = "export", name, "--like", tmp_path / "base", "-o", tmp_path / "out"
    done = run(*command)
    if saving is not loading:
        assert done.returncode == 64 and "score.weight" in done.stderr
        done = run(*command, "--skip", "*score.weight")
    assert (done.returncode, done.stderr) == (0, "")
    assert_has(
        saving.from_pretrained(tmp_path / "out"),
        state,
        ("net." if wrapped else "") + ("" if saving is loading else "model."),
    )


SHARDED = """
import sys, torch, transformers, emad.torch
from torch.distributed.fsdp import fully_shard

torch.distributed.init_process_group("gloo")
model = fully_shard(transformers.MixtralForCausalLM.from_pretrained(sys.argv[2]))
with emad.torch.ModelEMA(model, name=sys.argv[1], schedule="constant:decay=0", timeout=240) as ema:
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.mul_(2)
    ema.update(model)
    ema.save(sys.argv[3])
torch.distributed.destroy_process_group()
"""


def test_transformers_loads_the_average_of_two_nodes(run, name, tmp_path):
    kind = library("transformers").MixtralForCausalLM
    model = kind(kind.config_class(num_local_experts=4, **TEXT))
    model.save_pretrained(tmp_path / "base")
    with running_nodes(tmp_path) as nodes:
        run_ranks(None, ["-c", SHARDED, name, tmp_path / "base", tmp_path / "ema.safetensors"], nodes=nodes)
    for command in (
        ("import", name, tmp_path / "ema.safetensors"),
        ("export", name, "--like", tmp_path / "base", "-o", tmp_path / "out"),
    ):
        done = run(*command)
        assert done.returncode == 0, done.stderr
    assert_has(kind.from_pretrained(tmp_path / "out"), {key: 2 * value for key, value in model.state_dict().items()})


def test_the_rules_of_a_large_model_are_short():
    transformers = library("transformers")
    with torch.device("meta"):
        model = transformers.MixtralForCausalLM(transformers.MixtralConfig(num_hidden_layers=12, num_local_experts=16))
    rules = saved_as(model, {key: value.shape for key, value in model.state_dict().items()})
    assert 0 < len(rules[""]) <= 4


CONVERSIONS = {
    "a.transposed": lambda a, b: a.t().contiguous(),
    "a.rope": lambda a, b: a.view(2, 2, 3, 4).transpose(1, 2).reshape(12, 4),
    "rows": lambda a, b: torch.cat([a, b]),
    "columns": lambda a, b: torch.cat([a[:, 1:3], b], dim=-1)[1::2].contiguous(),
    "stacked": lambda a, b: torch.stack([b, a], 1).flatten(1),
    "reshaped": lambda a, b: b.reshape(2, 2, 12).clone(),
    "b": lambda a, b: b.view(4, 12).t().contiguous(),  # the same name and shape, and other places
}


def export_converted(run, client, name, tmp_path, conversions, change=lambda rules: rules):
    sources = {key: torch.empty(12, 4, device="meta") for key in "ab"}
    with Trace(sources) as trace:
        made = {key: convert(*sources.values()) for key, convert in conversions.items()}
    rules = change(rules_of({key: trace.recipe(tensor) for key, tensor in made.items()}))
    (tmp_path / "like").mkdir()
    save_file(
        {key: torch.zeros(tensor.shape, dtype=torch.bfloat16) for key, tensor in made.items()},
        tmp_path / "like/model.safetensors",
    )
    values = {key: torch.randn(12, 4) for key in "ab"}
    with client.trainer(name, values, attributes={SAVED_AS: {"": rules}}):
        return values, run("export", name, "--like", tmp_path / "like", "-o", tmp_path / "out")


def test_views_and_concatenations_are_repeated(run, client, name, tmp_path):
    values, done = export_converted(run, client, name, tmp_path, CONVERSIONS)
    assert (done.returncode, done.stderr) == (0, "")
    for key, tensor in load_file(tmp_path / "out/model.safetensors").items():
        assert torch.equal(tensor, CONVERSIONS[key](*values.values()).bfloat16()), key


@pytest.mark.parametrize(
    "keys", [["a.transposed", "b"], ["a.rope", "reshaped"], ["rows"], ["stacked", "columns"]], ids="+".join
)
def test_a_checkpoint_s_ema_is_converted_and_read_back(tmp_path, monkeypatch, keys):
    def revert(model, state):
        return {key: CONVERSIONS[key](state["a"], state["b"]) for key in keys}

    transformers, file = library("transformers"), tmp_path / "model.safetensors"
    model = transformers.LlamaModel(transformers.LlamaConfig(**TEXT))
    monkeypatch.setattr("emad._models.saved_as._reverting", lambda _: revert)  # conversions that no small model has
    values = {key: torch.randn(12, 4) for key in "ab"}
    save_file(values, file)
    saved_names.convert(file, model)
    torch.testing.assert_close(load_file(file), revert(model, values), rtol=0, atol=0)
    torch.testing.assert_close(read_safetensors(file)[0], values, rtol=0, atol=0)


@pytest.mark.parametrize(
    "convert", [lambda a, b: a * 2, lambda a, b: a.clone().neg_(), lambda a, b: torch.cat([a[:6], b[:6] + 1])]
)
def test_a_computed_tensor_is_named(run, client, name, tmp_path, convert):
    _, done = export_converted(run, client, name, tmp_path, {"a": convert})
    assert done.returncode == USAGE and "'a'" in done.stderr and not (tmp_path / "out").exists()


@pytest.mark.parametrize(
    "rule",
    [
        ["view", "a", 1, 0, [12, 4], [4, 1]], ["view", "a", 0, 0, [12, 4], [2**62, 1]], ["view", "a", -1, 0, [12, 4], [4, 1]],
        ["view", "a", 0, 0, [12, 4], [4]], ["view", ["cat", "a", 0], 0, 0, [12, 4], [4, 1]], ["view", ["cat", "a", 4, "b", 6]], ["cat"], 7,
    ],
    ids=lambda rule: str(len(json.dumps(rule))),
)  # fmt: skip
def test_a_malformed_rule_is_refused(run, client, name, tmp_path, rule):
    _, done = export_converted(run, client, name, tmp_path, {"c": lambda a, b: a}, lambda _: {"c": rule})
    assert done.returncode == USAGE and "'c'" in done.stderr


def unet():
    blocks = {"down_block_types": ("AttnDownBlock2D",), "up_block_types": ("UpBlock2D",), "block_out_channels": (8,)}
    return library("diffusers").UNet2DModel(sample_size=4, layers_per_block=1, norm_num_groups=2, **blocks)


@pytest.fixture
def pipeline(tmp_path):
    diffusers = library("diffusers")
    vae = diffusers.VQModel(block_out_channels=(4,), norm_num_groups=2, num_vq_embeddings=4)
    diffusers.LDMPipeline(vae, unet(), diffusers.DDIMScheduler()).save_pretrained(tmp_path / "pipe")
    unet().half().save_pretrained(tmp_path / "pipe/unet", variant="fp16")
    return diffusers.LDMPipeline.from_pretrained(tmp_path / "pipe")


@pytest.mark.parametrize("trained", [["unet"], ["unet", "vqvae"]], ids=["one", "two"])
def test_a_pipeline_gets_the_average_in_the_trained_components(run, client, name, tmp_path, pipeline, trained):
    parts = torch.nn.ModuleDict({key: getattr(pipeline, key) for key in trained})
    state = averaged(parts if len(trained) > 1 else pipeline.unet, name, client)
    done = run("export", name, "--like", tmp_path / "pipe", "-o", tmp_path / "out")
    assert done.returncode == 0 and done.stderr.endswith("model: unet/diffusion_pytorch_model.fp16.safetensors\n")
    loaded = type(pipeline).from_pretrained(tmp_path / "out")
    assert_has(loaded.unet, state, "unet." if len(trained) > 1 else "")
    assert_has(loaded.vqvae, *((state, "vqvae.") if len(trained) > 1 else (pipeline.vqvae.state_dict(),)))


def test_components_of_one_architecture_are_told_apart_by_name_or_refused(run, client, name, tmp_path, pipeline):
    unet().save_pretrained(tmp_path / "pipe/unet_2")
    averaged(pipeline.unet, name, client)
    done = run("export", name, "--like", tmp_path / "pipe", "-o", tmp_path / "out")
    assert done.returncode == USAGE and "unet_2" in done.stderr
    state = averaged(torch.nn.ModuleDict({"unet_2": pipeline.unet}), f"{name}-2", client)
    assert run("export", f"{name}-2", "--like", tmp_path / "pipe", "-o", tmp_path / "out").returncode == 0
    assert_has(type(pipeline.unet).from_pretrained(tmp_path / "out/unet_2"), state, "unet_2.")
    weights = "unet/diffusion_pytorch_model.safetensors"
    assert (tmp_path / "out" / weights).read_bytes() == (tmp_path / "pipe" / weights).read_bytes()


def test_an_early_diffusers_checkpoint_keeps_its_names(run, client, name, tmp_path):
    model, file = unet(), tmp_path / "base/diffusion_pytorch_model.safetensors"
    model.save_pretrained(tmp_path / "base")
    early = load_file(file)
    for new, old in (("to_q", "query"), ("to_k", "key"), ("to_v", "value"), ("to_out.0", "proj_attn")):
        early = {key.replace(new, old): value.clone() for key, value in early.items()}
    save_file(early, file, {"format": "pt"})
    state = averaged(model, name, client)
    assert run("export", name, "--like", tmp_path / "base", "-o", tmp_path / "out").returncode == 0
    assert_has(type(model).from_pretrained(tmp_path / "out"), state)


def test_experts_that_the_loader_fuses_are_refused_in_an_import_or_continued(run, daemon, name, tmp_path, monkeypatch):
    monkeypatch.setenv("EMAD_PYTHON", sys.executable)
    kind = library("transformers").MixtralForCausalLM
    model, average = (kind(kind.config_class(num_local_experts=4, **TEXT)) for _ in range(2))
    average.save_pretrained(tmp_path / "ema")
    torch.save(kind.from_pretrained(tmp_path / "ema").state_dict(), tmp_path / "loaded.pt")
    options = {"name": name, "url": daemon.url, "schedule": "constant:decay=0.5", "resume": "adapt"}
    assert run("import", name, tmp_path / "ema", "--updates", 9).returncode == 0
    with pytest.raises(emad.ManifestError, match="block_sparse_moe"):
        emad.torch.ModelEMA(model, **options)
    assert run("import", name, tmp_path / "loaded.pt", "--updates", 9, "--replace").returncode == 0
    with emad.torch.ModelEMA(model, **options) as ema:
        assert_has(ema.ema, average.state_dict())

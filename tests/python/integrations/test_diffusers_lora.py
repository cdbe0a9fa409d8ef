"""`emactl export --like` with the LoRA files that diffusers writes, and reads again."""

import inspect

import emad.torch
import pytest
import torch

diffusers, peft, transformers = map(pytest.importorskip, ("diffusers", "peft", "transformers"))
PIPELINES = {
    "unet": "StableDiffusionPipeline",
    "transformer": "SanaPipeline",
    "text_encoder": "StableDiffusionPipeline",
}


@pytest.fixture(autouse=True)
def any_peft(monkeypatch):
    """transformers wants a newer PEFT than the tested one, but needs nothing of it for these adapters."""
    monkeypatch.setattr("transformers.integrations.peft.MIN_PEFT_VERSION", "0")


def component(kind, adapters=("default",)):
    if kind == "unet":
        blocks = {"down_block_types": ["CrossAttnDownBlock2D"], "up_block_types": ["CrossAttnUpBlock2D"]}
        model = diffusers.UNet2DConditionModel(block_out_channels=[32], cross_attention_dim=8, **blocks)
    elif kind == "transformer":
        heads = {"num_attention_heads": 2, "attention_head_dim": 4, "cross_attention_head_dim": 4}
        model = diffusers.SanaTransformer2DModel(num_layers=2, num_cross_attention_heads=2, **heads)
    else:
        sizes = {"vocab_size": 20, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 2}
        model = transformers.CLIPTextModel(transformers.CLIPTextConfig(**sizes))
    for adapter in adapters:
        targets = ["to_q", "to_out.0", "q_proj"]
        model.add_adapter(peft.LoraConfig(r=2, target_modules=targets, init_lora_weights=False), adapter)
    return model


def export(run, client, name, holder, parts, directory, spelling=dict, adapter="default"):
    """Saves the adapters of `parts`, exports the EMA of `holder` like that, and copies the EMA into `holder`."""
    trained = [parameter.requires_grad_() for key, parameter in holder.named_parameters() if "lora_" in key]
    with emad.torch.EMAModel(trained, module=holder, client=client, name=name) as ema:
        for _ in range(3):
            for parameter in trained:
                parameter.data.add_(torch.randn_like(parameter))
            ema.step(trained)
        layers = {f"{kind}_lora_layers": spelling(saved(part, adapter)) for kind, part in parts.items()}
        getattr(diffusers, PIPELINES[next(iter(parts))]).save_lora_weights(directory, **layers)
        ema.copy_to(trained)
    return run("export", name, "--like", directory, "-o", directory.with_name("exported"))


def saved(model, adapter="default"):
    return peft.get_peft_model_state_dict(model, adapter_name=adapter)


def assert_loads(directory, parts, adapter="default"):
    kind = getattr(diffusers, PIPELINES[next(iter(parts))])
    keys = [key for key, one in inspect.signature(kind).parameters.items() if one.default is one.empty]
    fresh = {key: component(key, ()) if key in PIPELINES else None for key in keys}
    pipeline = kind(**fresh)
    pipeline.load_lora_weights(directory, weight_name="pytorch_lora_weights.safetensors", adapter_name="default")
    for key, part in parts.items():
        torch.testing.assert_close(saved(fresh[key]), saved(part, adapter), rtol=0, atol=0)


@pytest.mark.parametrize("spelling", [dict, diffusers.utils.convert_state_dict_to_diffusers])
@pytest.mark.parametrize("kinds", ["unet", "transformer", "text_encoder", "unet text_encoder"])
def test_a_pipeline_loads_the_exported_ema(run, client, name, tmp_path, kinds, spelling):
    parts = {kind: component(kind) for kind in kinds.split()}
    holder = parts.get(kinds) or torch.nn.ModuleDict(parts)
    done = export(run, client, name, holder, parts, tmp_path / "checkpoint", spelling)
    assert (done.returncode, done.stderr) == (0, "")
    assert_loads(tmp_path / "exported", parts)


def holder_of(modules):
    holder = torch.nn.ModuleDict()
    for path, module in modules.items():
        outer, _, inner = path.partition(".")
        holder[outer] = holder_of({inner: module}) if inner else module
    return holder


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("paths", ["student teacher", "student.unet teacher.unet", "student teacher.unet"])
def test_a_teachers_adapter_is_never_taken_for_the_students(run, client, name, tmp_path, paths, order):
    models = [(path, component("unet")) for path in paths.split()]
    done = export(run, client, name, holder_of(dict(models[::order])), {"unet": models[0][1]}, tmp_path / "checkpoint")
    assert done.returncode == 64 and not (tmp_path / "exported").exists()


@pytest.mark.parametrize("order", [1, -1])
@pytest.mark.parametrize("is_held", [False, True])
def test_the_directorys_name_selects_one_of_a_models_adapters(run, client, name, tmp_path, is_held, order):
    parts = {"unet": component("unet", ("student", "default")[::order])}
    holder = holder_of(parts) if is_held else parts["unet"]
    done = export(run, client, name, holder, parts, tmp_path / "checkpoint", dict, "student")
    assert (done.returncode, ".student." in done.stderr) == (64, True)
    like = (tmp_path / "checkpoint").rename(tmp_path / "student")
    done = run("export", name, "--like", like, "-o", tmp_path / "selected")
    assert (done.returncode, done.stderr) == (0, "")
    assert_loads(tmp_path / "selected", parts, "student")

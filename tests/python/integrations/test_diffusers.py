"""emad.torch.EMAModel against diffusers' class, in the ways that diffusers' examples use it."""

import signal
import warnings

import emad
import emad.torch
import peers
import pytest
import torch
import zoo

SETTINGS = {
    "defaults": {},
    "warm-up": {"use_ema_warmup": True, "power": 0.75, "update_after_step": 2, "min_decay": 0.1},
    "foreach": {"foreach": True, "decay": 0.6},
}


def assert_equal(ours, theirs):
    mine, original = ours.state_dict(), theirs.state_dict()
    assert {**mine, "shadow_params": None} == {**original, "shadow_params": None}
    assert all(map(torch.equal, mine["shadow_params"], original["shadow_params"]))
    assert all(map(torch.equal, ours.shadow_params, theirs.shadow_params))


def train(model, count, *emas):
    for _ in zoo.steps(model, count):
        for ema in emas:
            ema.to("cpu", non_blocking=True)
            ema.step(model.parameters())


@pytest.mark.parametrize("settings", SETTINGS.values(), ids=SETTINGS)
def test_made_from_a_second_copy_and_changed_on_the_way(client, name, settings):
    model, second = zoo.build("frozen"), zoo.build("frozen", seed=1)
    theirs = peers.diffusers_class()(second.parameters(), **settings)
    with emad.torch.EMAModel(second.parameters(), client=client, name=name, **settings) as ours:
        assert_equal(ours, theirs)
        for change in (
            lambda ema: None,
            lambda ema: model[0].requires_grad_(True),
            lambda ema: model[1].bias.requires_grad_(False),
            lambda ema: setattr(ema, "decay", 0.3),
            lambda ema: setattr(ema, "optimization_step", 2),
        ):
            change(ours)
            change(theirs)
            train(model, 4, ours, theirs)
            assert_equal(ours, theirs)
            assert ours.cur_decay_value == theirs.cur_decay_value


def test_shadow_params_may_be_kept(client, name):
    model = zoo.build("frozen")
    theirs = peers.diffusers_class()(model.parameters())
    with emad.torch.EMAModel(model.parameters(), client=client, name=name) as ours:
        train(model, 2, ours, theirs)
        kept = ours.shadow_params
        train(model, 2, ours, theirs)
        assert all(map(torch.equal, kept, theirs.shadow_params))


def test_states_load_both_ways_and_others_are_refused(client, name):
    model = zoo.build("tied")
    theirs, later = (peers.diffusers_class()(model.parameters(), decay=decay) for decay in (0.5, 0.9))
    train(model, 5, theirs)
    with emad.torch.EMAModel(model.parameters(), client=client, name=name) as ours:
        train(model, 2, ours)
        ours.load_state_dict(theirs.state_dict())
        train(model, 3, ours, theirs)
        later.load_state_dict(ours.state_dict())
        assert_equal(ours, theirs)
        assert_equal(ours, later)
        with pytest.raises(emad.ManifestError, match=r"emad\.migrate"):
            ours.load_state_dict(model.state_dict())


TRAINING = """
import os, sys, torch, diffusers, emad.torch
from accelerate import Accelerator
from diffusers import UNet2DModel
from diffusers.training_utils import EMAModel

def train(kind, folder, first, last, kill_at=None, **options):
    torch.manual_seed(0)
    accelerator = Accelerator(cpu=True)
    model = UNet2DModel(
        sample_size=4, layers_per_block=1, norm_num_groups=2, block_out_channels=(4,), add_attention=False,
        down_block_types=("DownBlock2D",), up_block_types=("UpBlock2D",),
    )
    ema = kind(model.parameters(), use_ema_warmup=True, model_cls=UNet2DModel, model_config=model.config, **options)

    def load(models, folder):
        ema.load_state_dict(kind.from_pretrained(f"{folder}/unet_ema", UNet2DModel).state_dict())
        ema.to(accelerator.device)

    accelerator.register_save_state_pre_hook(lambda models, weights, folder: ema.save_pretrained(f"{folder}/unet_ema"))
    accelerator.register_load_state_pre_hook(load)
    model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters(), 0.01))
    if first:
        accelerator.load_state(f"{folder}/checkpoint-{first}")
    for step in range(first + 1, last + 1):
        images = torch.randn(2, 3, 4, 4, generator=torch.Generator().manual_seed(step))
        accelerator.backward((model(images, step).sample - images).square().mean())
        optimizer.step()
        optimizer.zero_grad()
        ema.step(model.parameters())
        if step % 4 == 0:
            accelerator.save_state(f"{folder}/checkpoint-{step}")
        if step == kill_at:
            os.kill(os.getpid(), 9)
    return ema.shadow_params

folder, name = sys.argv[1:3]
if sys.argv[3] == "killed":
    train(emad.torch.EMAModel, folder, 0, 8, kill_at=6, name=name)
expected = train(EMAModel, f"{folder}/original", 0, 8)
assert all(map(torch.equal, train(emad.torch.EMAModel, folder, 4, 8, name=name), expected)), "resumed"
assert all(map(torch.equal, train(EMAModel, folder, 4, 8), expected)), "the original, resumed from emad's folder"
assert all(map(torch.equal, train(emad.torch.EMAModel, f"{folder}/original", 4, 8), expected)), "resumed from the original's folder"
"""


def test_a_training_with_accelerate_is_killed_and_resumed(run_python, run, name, tmp_path):
    diffusers = peers.library("diffusers")
    peers.library("accelerate")
    assert run_python(TRAINING, str(tmp_path), name, "killed").returncode == -signal.SIGKILL
    done = run_python(TRAINING, str(tmp_path), name, "resumed")
    assert done.returncode == 0, done.stderr
    # model_cls has given the tensors their names, so that another process can use the EMA.
    assert run("export", name, "--like", tmp_path / "checkpoint-4/unet_ema", "-o", tmp_path / "out").returncode == 0
    exported, expected = (
        diffusers.UNet2DModel.from_pretrained(tmp_path / path) for path in ("out", "original/checkpoint-8/unet_ema")
    )
    assert all(map(torch.equal, exported.parameters(), expected.parameters()))


@pytest.mark.filterwarnings("error")
@pytest.mark.parametrize(
    ("build", "is_named"),
    [
        (None, False),
        (lambda _: 1 / 0, False),
        (lambda config: (config, {}), False),
        (lambda config: warnings.warn("deprecated") or torch.nn.Linear(**config), False),
        (lambda config: torch.nn.Linear(**config), True),
    ],
    ids=["missing", "raises", "no module", "warns where that is an error", "builds"],
)
def test_any_model_cls_is_accepted(client, name, build, is_named):
    model = torch.nn.Linear(2, 2)
    kind = type("Net", (), {"from_config": build} if build else {})
    given = {"model_cls": kind, "model_config": {"in_features": 2, "out_features": 2}}
    theirs = peers.diffusers_class()(model.parameters(), **given)
    with emad.torch.EMAModel(model.parameters(), client=client, name=name, **given) as ours:
        for ema in (ours, theirs) * 3:
            ema.step(model.parameters())
        assert_equal(ours, theirs)
    with client.view(name) as view:
        assert set(view.state_dict()) == ({"weight", "bias"} if is_named else {"param.0", "param.1"})

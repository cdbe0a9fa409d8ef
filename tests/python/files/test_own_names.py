"""Layers that are called "module" keep that name on every way out of an EMA, and only real wrappers are dropped."""

import ctypes
import random
import sys
from collections import OrderedDict

import emad
import emad.migrate
import emad.torch
import pytest
import torch
from conftest import HTTP_SETTINGS, DaemonProcess, Web
from emad import _library
from emad._base import abi, own_names
from emad._files.torch_files import map_safetensors
from emad._models.modules import canonical_names
from torch import nn

safetensors = pytest.importorskip("safetensors.torch")


def holder(**children):
    return nn.Sequential(OrderedDict(children))


def linear():
    return nn.Linear(2, 2)


def tied():
    model = holder(embed=linear(), block=holder(module=linear()))
    model.block.module.weight = model.embed.weight
    return model


MODELS = {
    "residual": lambda: nn.Sequential(holder(module=linear(), norm=nn.LayerNorm(2)), holder(module=linear()), linear()),
    "nested": lambda: holder(a=holder(module=holder(module=linear(), b=linear())), c=linear()),
    "top": lambda: holder(module=holder(body=linear()), head=linear()),
    "clash": lambda: holder(module=holder(fc=linear()), fc=linear()),
    "tied": tied,
}


def assert_is_state(found, model):
    torch.testing.assert_close(dict(found), dict(model.state_dict()), rtol=0, atol=0)


@pytest.mark.parametrize("kind", MODELS)
def test_readers_get_the_models_own_names(daemon, client, name, run, tmp_path, kind):
    model = MODELS[kind]()
    with emad.torch.ModelEMA(nn.DataParallel(model), name=name, url=daemon.url, schedule="raw") as ema:
        ema.update(model)
        ema.save(tmp_path / "saved.safetensors")
    with client.view(name) as view:
        assert_is_state(view.state_dict(), model)
        assert_is_state({key: torch.tensor(view[key]) for key in view}, model)
        assert view.attributes == {}
        other = MODELS[kind]()
        view.load_into(other)
        assert_is_state(other.state_dict(), model)
        assert_is_state(emad.migrate.export(view, "state-dict"), model)
    last = list(model.state_dict())[-1]
    with client.view(name, dtype=torch.float64) as view, client.view(name, tensors=[last]) as part:
        assert_is_state({key: one.float() for key, one in view.state_dict().items()}, model)
        assert list(part) == [last]
    base = tmp_path / "base"
    base.mkdir()
    safetensors.save_file({key: one + 1 for key, one in model.state_dict().items()}, base / "model.safetensors")
    for arguments in (["-o", "file.safetensors"], ["--like", base, "-o", "like"]):
        assert run("export", name, *arguments, cwd=tmp_path).returncode == 0
    emad.merge([tmp_path / "file.safetensors"] * 2, tmp_path / "merged.safetensors")
    client.export(name, None, tmp_path / "once.safetensors", tied_once=True)
    safetensors.load_model(other := MODELS[kind](), tmp_path / "once.safetensors")
    assert_is_state(other.state_dict(), model)
    for file in ("saved.safetensors", "file.safetensors", "like/model.safetensors", "merged.safetensors"):
        assert_is_state(safetensors.load_file(tmp_path / file), model)
        assert_is_state(map_safetensors(tmp_path / file)[0], model)
        assert_is_state(emad.migrate.load(tmp_path / file).tensors, model)
    assert run("diff", name, tmp_path / "file.safetensors").returncode == 0
    assert all(run("get", name, key).returncode == 0 for key in model.state_dict())


@pytest.mark.parametrize("kind", MODELS)
def test_c_views_have_the_models_own_names(daemon, client, name, kind):
    model, library, found = MODELS[kind](), _library.load(), abi.CViewTensor()
    with emad.torch.ModelEMA(model, name=name, url=daemon.url, schedule="raw") as ema:
        ema.update(model)

    def values():
        return list((ctypes.c_float * (found.bytes // 4)).from_address(found.data))

    expected, listed = {key: one.flatten().tolist() for key, one in model.state_dict().items()}, {}
    with client.view(name) as view:
        for key, one in expected.items():
            assert library.emad_view_find(view._handle, key.encode(), ctypes.byref(found)) == 0
            assert (found.name.decode(), values()) == (key, one)
        while library.emad_view_tensor(view._handle, len(listed), ctypes.byref(found)) == 0:
            assert found.name.decode() not in listed
            listed[found.name.decode()] = values()
    assert listed == expected
    with client.view(name, tensors=["*module.*"]) as view:
        assert {key: view[key].flatten().tolist() for key in view} == {
            key: one for key, one in expected.items() if "module." in key
        }


def test_a_download_loads_into_the_model(tmp_path):
    process, path = DaemonProcess(tmp_path, HTTP_SETTINGS), tmp_path / "download.safetensors"
    models = {kind: make() for kind, make in MODELS.items()}
    models["large"] = holder(block=holder(module=nn.Linear(1024, 600)), head=linear())

    def check(kind):
        url, model = f"/v1/models/{kind}/ema.safetensors", models[kind]
        whole = Web(process).request(url).text
        path.write_bytes(whole)
        assert_is_state(map_safetensors(path)[0], model)
        assert not any(safetensors.load_model(model, path))
        data = 8 + int.from_bytes(whole[:8], "little")
        for first, last in ((0, 7), (9, data - 1), (data - 3, data + 5), (data, data), (data + 9, len(whole) - 1)):
            assert Web(process).request(url, Range=f"bytes={first}-{last}").text == whole[first : last + 1]

    process.start()
    try:
        for kind, model in models.items():
            with emad.torch.ModelEMA(model, name=kind, url=process.url, schedule="raw") as ema:
                ema.update(model)
                ema.flush()
                check(kind)
        assert process.stop() == 0
        process.start()
        for kind in models:
            check(kind)
    finally:
        assert process.stop() == 0


@pytest.mark.parametrize("seed", range(20))
def test_a_plain_trainer_keeps_random_names(client, name, seed):
    choose = random.Random(seed)
    names = [".".join([*choose.choices(["a", "b", "module"], k=choose.randrange(5)), "w"]) for _ in range(8)]
    state = {key: torch.rand(2) for key in {own_names.canonical_name(key): key for key in [*names, "c"]}.values()}
    with client.trainer(name, state, attributes={"seed": seed} if seed % 2 else None), client.view(name) as view:
        torch.testing.assert_close(dict(view.state_dict()), state)


@pytest.mark.parametrize("kind", ["residual", "top"])
def test_lists_of_parameters_and_plain_trainers_keep_the_names(daemon, client, name, kind):
    model = MODELS[kind]()
    ema = emad.torch.ExponentialMovingAverage(model.parameters(), 0.0, module=model, name=name, url=daemon.url)
    ema.update()
    ema.close()
    wrapped = nn.DataParallel(model).state_dict()
    with client.trainer(f"{name}-plain", wrapped, profiles={"ema": "raw"}) as trainer:
        trainer.push(1, wrapped, wait=True)
    for run in (name, f"{name}-plain"):
        with client.view(run) as view:
            assert_is_state(view.state_dict(), model)


def experts(blocks, count, is_residual):
    """Each block has `count` layers, and those that `is_residual` picks are inside a layer called "module"."""

    def block(number):
        return nn.Sequential(*(holder(module=linear()) if is_residual(number, at) else linear() for at in range(count)))

    return holder(encoder_with_a_long_name=nn.Sequential(*map(block, range(blocks))), head=linear())


@pytest.mark.parametrize("way", ["class", "trainer"])
@pytest.mark.parametrize(("blocks", "count", "every"), [(250, 4, 2), (2, 400, 1)])
def test_hundreds_of_such_layers_keep_their_names(daemon, client, name, tmp_path, way, blocks, count, every):
    model = experts(blocks, count, lambda _, at: at % every == 0)
    if way == "class":
        emad.torch.ModelEMA(model, name=name, url=daemon.url).close()
    else:
        client.trainer(name, model.state_dict()).close()
    with client.view(name) as view:
        assert_is_state(view.state_dict(), model)
    client.export(name, None, tmp_path / "file.safetensors")
    assert_is_state(safetensors.load_file(tmp_path / "file.safetensors"), model)


def test_hundreds_of_such_layers_without_a_pattern_are_refused(daemon, client, name):
    choose = random.Random(0)
    model = experts(40, 40, lambda *_: choose.random() < 0.5)
    with pytest.raises(emad.LimitError, match="give those layers another name"):
        emad.torch.ModelEMA(model, name=name, url=daemon.url)
    with pytest.raises(emad.LimitError):
        client.trainer(name, model.state_dict())


def test_a_wrapper_inside_the_model_is_dropped(daemon, client, name):
    inner = holder(module=linear())
    model = holder(net=nn.DataParallel(inner))
    with emad.torch.ModelEMA(model, name=name, url=daemon.url, schedule="raw") as ema:
        ema.update(model)
    with client.view(name) as view:
        assert_is_state(view.state_dict(), holder(net=inner))


@pytest.mark.parametrize("kind", MODELS)
@pytest.mark.parametrize("way", ["start", pytest.param("emactl", marks=pytest.mark.long)])
def test_an_import_keeps_the_names_and_is_continued(daemon, client, name, run, tmp_path, kind, way):
    model, path = MODELS[kind](), tmp_path / "swa.pt"
    averaged = torch.optim.swa_utils.AveragedModel(nn.DataParallel(model))
    averaged.update_parameters(nn.DataParallel(model))
    torch.save(averaged.state_dict(), path)
    if way == "start":
        emad.migrate.start(client, name, emad.migrate.load(path), "ema=swa")
    else:
        assert run("import", name, path, "--profile", "ema=swa", EMAD_PYTHON=sys.executable).returncode == 0
    with client.view(name) as view:
        assert_is_state(view.state_dict(), model)
    with emad.torch.ModelEMA(model, name=name, url=daemon.url, schedule="swa", resume="adapt") as ema:
        ema.update(model)
    with client.view(name) as view:
        assert view.updates == 2
        assert_is_state(view.state_dict(), model)


@pytest.mark.parametrize("seed", range(50))
def test_the_attribute_restores_random_names(seed, monkeypatch):
    choose = random.Random(seed)
    names = {".".join([*choose.choices(["a", "b", "module"], k=choose.randrange(4)), "weight"]) for _ in range(8)}
    own = {stored: name for name, stored in canonical_names(sorted(names)).items()}
    attribute = own_names.as_attribute(own)
    assert {stored: own_names.own_name(attribute, stored) for stored in own} == own
    many = {f"{at}.x{at % 2}.{at}.{stored}": f"{at}.x{at % 2}.{at}.{own[stored]}" for stored in own for at in range(9)}
    monkeypatch.setattr(own_names, "_CHARACTERS_MAX", 2 * sum(len(f"*.x0.*.{one}") for one in (*own, *own.values())))
    attribute = own_names.as_attribute(many)
    assert {stored: own_names.own_name(attribute, stored) for stored in many} == many

"""What the zoo cannot hold: models that are refused or change, and states of other classes."""

import copy
import gc

import emad
import emad.torch
import pytest
import torch
import zoo
from emad._models.selection import copying
from emad._ranks.boxes import boxes_of

HALF = "constant:decay=0.5"


class Packed(torch.Tensor):
    """A subclass that passes for float32 and keeps its values elsewhere, as quantized weights do."""

    __torch_function__ = torch._C._disabled_torch_function_impl

    def __new__(cls, values):
        made = torch.Tensor._make_wrapper_subclass(cls, values.shape, dtype=values.dtype)
        made.inner = values
        return made

    @classmethod
    def __torch_dispatch__(cls, function, types, args=(), kwargs=None):
        result = function(*(one.inner if isinstance(one, Packed) else one for one in args), **(kwargs or {}))
        return Packed(result) if function.overloadpacket.__name__ in ("detach", "clone") else result


def with_packed_base(requires_grad):
    model = zoo.build("frozen")
    model[0].weight = torch.nn.Parameter(Packed(model[0].weight.detach()), requires_grad=requires_grad)
    return model


def test_a_frozen_tensor_subclass_stays_as_the_model_has_it(client, name):
    model, x = with_packed_base(False), torch.randn(2, 8)
    with emad.torch.ModelEMA(model, schedule=HALF, name=name, client=client) as ema:
        model[1].bias.data += 2
        ema.update(model)
        expected = model(x) - 1
        with ema.average_parameters(model):
            torch.testing.assert_close(model(x), expected)
        torch.testing.assert_close(ema.ema(x), expected)
        assert isinstance(ema.state_dict()["ema"]["0.weight"], Packed) and "Packed" in ema.report


def test_a_trained_tensor_subclass_is_refused_by_name(client, name):
    model = with_packed_base(True)
    with pytest.raises(TypeError, match=r"'0\.weight'.*Packed"):
        emad.torch.ModelEMA(model, name=name, client=client)
    with pytest.raises(TypeError, match=r"'param\.0'.*Packed"):
        emad.torch.ExponentialMovingAverage(model.parameters(), 0.5, name=name, client=client)


@pytest.mark.parametrize(
    "read", [lambda ema, model: ema.average_parameters(model).__enter__(), lambda ema, model: ema.copy_to(model)]
)
def test_an_exchanged_layer_is_named_when_the_ema_is_read(client, name, read):
    model = zoo.build("frozen")
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        ema.update(model)
        model[1] = torch.nn.Linear(8, 3)
        with pytest.raises(emad.ManifestError, match=r"'1\.weight'"):
            read(ema, model)


@pytest.mark.parametrize(
    "make",
    [
        emad.torch.ModelEMA, emad.torch.AveragedModel, emad.torch.ModelEmaV3, emad.torch.EMA,
        lambda model, **options: emad.torch.ExponentialMovingAverage(model.parameters(), 0.5, **options),
        lambda model, **options: emad.torch.EMAModel(model.parameters(), **options),
    ],
)  # fmt: skip
def test_a_state_in_another_layout_names_the_way_out(client, name, make):
    model = zoo.build("tied")
    with make(model, name=name, client=client) as ema, pytest.raises(emad.ManifestError, match=r"emad\.migrate"):
        ema.load_state_dict({"average_params": list(model.parameters()), "count": 3})


def test_a_state_is_loaded_when_the_parameters_are_gone(client, name):
    model = zoo.build("tied")
    with emad.torch.ExponentialMovingAverage(
        zoo.build("tied", seed=1).parameters(), 0.5, name=name, client=client
    ) as ema:
        gc.collect()
        ema.update(model.parameters())
        shadows = [parameter.detach() + 1 for parameter in model.parameters()]
        ema.load_state_dict({"decay": 0.5, "num_updates": 3, "shadow_params": shadows, "collected_params": None})
        assert ema.num_updates == 3 and all(map(torch.equal, ema.shadow_params, shadows))


def test_any_number_of_spectral_norms_keeps_its_vectors(client, name):
    layers = {a + b: torch.nn.utils.spectral_norm(zoo.linear()) for a in "abcd" for b in "wxyz"}
    model = torch.nn.ModuleDict({**layers, "other": zoo.Buffered(["weight_u"])})
    with emad.torch.ModelEMA(model, schedule=HALF, name=name, client=client) as ema:
        before = copy.deepcopy(model.state_dict())
        for buffer in model.buffers():
            buffer += 2
        ema.update(model)
        state = ema.state_dict()["ema"]
    for key, latest in model.named_buffers():
        torch.testing.assert_close(state[key], before[key] + 1 if key == "other.weight_u" else latest)


def test_patterns_are_used_only_where_they_select_exactly():
    assert copying({"a.mean", "b.mean"}, {"a.mean", "b.mean", "a.weight"}) == (["copy=*mean"], frozenset())
    assert copying({"loss.weight"}, {"loss.weight", "fc.weight"}) == (["copy=loss.weight"], frozenset())
    assert copying({"a[0]"}, {"a[0]", "a0"}) == (["copy=@marked"], {"a[0]"})


def test_a_dtensor_is_placed_by_its_own_shard_order():
    fake = pytest.importorskip("torch.testing._internal.distributed.fake_pg")
    tensors = pytest.importorskip("torch.distributed.tensor")
    torch.distributed.init_process_group("fake", store=fake.FakeStore(), rank=2, world_size=6)
    try:
        mesh = tensors.init_device_mesh("cpu", (2, 3))  # this rank is at (0, 2)
        tensor = tensors.DTensor.from_local(torch.zeros(2), mesh, [tensors.Shard(0)] * 2, run_check=False)
        assert [box.offset for box in boxes_of(tensor)] == [(4,)]
        if not getattr(tensor._spec, "shard_order", None):
            pytest.skip("this PyTorch has only the order of the mesh")
        tensor._spec.shard_order = (tensor._spec.shard_order[0]._replace(mesh_dims=(1, 0)),)
        assert [box.offset for box in boxes_of(tensor)] == [(8,)]
    finally:
        torch.distributed.destroy_process_group()


@pytest.mark.parametrize(
    ("kind", "lacking"), [("quantization-aware", "fake_quant_enabled"), ("extra-state", "0._extra_state"), ("tied", "")]
)
def test_emactl_says_what_its_file_lacks(run, client, name, tmp_path, kind, lacking):
    with emad.torch.ModelEMA(zoo.build(kind), name=name, client=client):
        done = run("export", name, "-o", tmp_path / "ema.safetensors")
    assert done.returncode == 0 and (lacking in done.stderr if lacking else not done.stderr)


def test_expanded_integers_do_not_keep_the_ema_out_of_the_model(client, name):
    model = torch.nn.Linear(2, 2)
    model.register_buffer("position_ids", torch.arange(4).expand(2, -1))
    with emad.torch.ModelEMA(model, name=name, client=client, schedule="constant:decay=0.5") as ema:
        model.weight.data += 2
        ema.update(model)
        with ema.average_parameters(model):
            assert torch.equal(model.weight, ema.ema.weight)
        ema.copy_to(model)
        assert torch.equal(model.weight, ema.ema.weight)

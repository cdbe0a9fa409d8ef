"""The same tensors give the same merge, or the same refusal, as safetensors files and as files of torch.save."""

import os
import random

import emad
import pytest
import torch
from test_merge_torch import in_own_directory, load  # noqa: F401

safetensors = pytest.importorskip("safetensors.torch")

FLOATS = ["float64", "float32", "float16", "bfloat16"]


def merged(states, ending, **options):
    """Returns the merged tensors, or the class of the error."""
    paths = [f"step-{step}{ending}" for step in range(len(states))]
    for state, path in zip(states, paths):
        if ending == ".pt":
            torch.save(state, path)
        else:
            safetensors.save_file({name: one.clone().contiguous() for name, one in state.items()}, path)
    output = f"merged{ending}" + (".safetensors" if "dtype" in options else "")
    try:
        emad.merge(paths, output, **options)
    except emad.Error as error:
        assert not os.path.exists(output)
        return type(error)
    found = {name: one.clone() for name, one in load(output).items()}
    os.unlink(output)
    return found


def bits(tensor):
    return tensor.dtype, tensor.shape, tensor.contiguous().reshape(-1).view(torch.uint8).tolist()


def merged_by_both(states, **options):
    states = [{**state, "body.weight": torch.full((2, 2), float(step))} for step, state in enumerate(states)]
    first, second = (merged(states, ending, **options) for ending in (".safetensors", ".pt"))
    if isinstance(first, dict) and isinstance(second, dict):
        assert {name: bits(one) for name, one in first.items()} == {name: bits(one) for name, one in second.items()}
    else:
        assert first is second
    return first


def filled(value, dtype="float32", shape=(4, 4)):
    return torch.full(shape, value).to(getattr(torch, dtype))


@pytest.mark.parametrize("seed", range(12))
def test_random_tensors_have_the_mean_of_float64(seed):
    choose = random.Random(seed)
    torch.manual_seed(seed)
    shapes = {f"{index}.weight": choose.choice([(), (5,), (3, 700), (2, 3, 4, 5)]) for index in range(5)}
    states = [
        {name: torch.randn(shape).to(getattr(torch, choose.choice(FLOATS))) for name, shape in shapes.items()}
        for _ in range(3)
    ]
    for state in states[seed % 3 :]:
        state.update(
            {name: one.transpose(0, 1).contiguous().transpose(0, 1) for name, one in state.items() if one.ndim > 1}
        )
    options = choose.choice([{}, {"dtype": "bf16"}, {"dtype": "f8_e4m3"}])
    found = merged_by_both(states, weights=[1, 2, 5], **options)
    for name in shapes:
        exact = sum(state[name].double() * weight / 8 for state, weight in zip(states, (1, 2, 5)))
        assert options or found[name].dtype == states[-1][name].dtype
        limits = torch.finfo(found[name].dtype)
        torch.testing.assert_close(
            found[name].double(), exact, rtol=limits.eps / 2, atol=limits.tiny * limits.eps + 1e-15
        )


QUANTIZED = [
    ("fc.weight", "int8", (4, 4), "fc.weight_scale"),
    ("fc.weight", "uint8", (16,), "fc.absmax"),
    ("fc.weight._data", "int8", (4, 4), "fc.weight._scale"),
    ("fc.qweight", "int32", (4, 4), "fc.scales"),
    ("fc.W_q", "uint8", (4, 4), "fc.zero"),
    ("fc.codes", "int16", (4, 4), "fc.scales"),
    ("fc.packed", "uint8", (16,), "fc.scale"),
    ("mlp.up_blocks", "uint8", (4, 4), "mlp.up_scales"),
    ("fc.weight", "float8_e4m3fn", (4, 4), "fc.scale_weight"),
    ("fc.weight", "float8_e5m2", (4, 4), "fc.weight_scale_inv"),
]


@pytest.mark.parametrize("name", ["q.lora_A.default.weight", "q.lora_A", "lora_unet_q.lora_down.weight"])
def test_lora_factors_pass_only_if_they_have_one_start(name):
    def state(start, training):
        first, learned = (torch.randn(4, 64, generator=torch.Generator().manual_seed(one)) for one in (start, training))
        return {"a.shared": torch.ones(4096), name: first + learned / 2, "q.lora_B.weight": learned.t()}

    related = [state(0, 10), state(0, 11)]
    assert torch.equal(merged_by_both(related)[name], (related[0][name] + related[1][name]) / 2)
    assert merged_by_both([*related, state(1, 12)]) is emad.ManifestError
    assert name in merged_by_both([state(1, 12), *related], weights=[0, 1, 1])


@pytest.mark.parametrize(("name", "dtype", "shape", "scale"), QUANTIZED)
def test_quantized_weights_pass_only_if_they_are_frozen(name, dtype, shape, scale):
    states = [{name: filled(code, dtype, shape), scale: filled(0.5, shape=(4,))} for code in (2, 2, 8)]
    assert merged_by_both(states) is emad.ManifestError
    assert bits(merged_by_both(states[:2])[name]) == bits(states[0][name])
    assert bits(merged_by_both(states[::-1], weights=[0, 1, 1])[name]) == bits(states[0][name])


@pytest.mark.parametrize(
    ("name", "dtype", "shape"),
    [
        ("fc.mask", "uint8", (4, 4)),
        ("fc.weight_mask", "bool", (4, 4)),
        ("fc.weight_count", "int64", (4,)),
        ("fc.zero_point", "int32", (4,)),
        ("fc.observer_enabled", "uint8", (1,)),
        ("fc.queue", "int64", (4, 4)),
    ],
)
def test_masks_and_counters_are_the_newest(name, dtype, shape):
    states = [{name: filled(value, dtype, shape), "fc.scale": filled(value)} for value in (0, 1)]
    assert bits(merged_by_both(states)[name]) == bits(states[1][name])


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ((1.0, 3.0), 2.0),
        ((-0.0, -0.0), -0.0),
        ((-torch.inf, -torch.inf), -torch.inf),
        ((torch.nan, torch.nan), torch.nan),
        ((torch.nan,), emad.CorruptError),
        ((torch.nan, 1.0), emad.CorruptError),
        ((1.0, torch.inf), emad.CorruptError),
        ((torch.inf, -torch.inf), emad.CorruptError),
    ],
)
@pytest.mark.parametrize("dtype", ["float32", "bfloat16", "float8_e5m2", "complex64"])
def test_special_values(values, expected, dtype):
    found = merged_by_both([{"fc.weight": filled(value, dtype)} for value in values])
    if isinstance(expected, float):
        assert repr(found["fc.weight"].to(torch.complex64).real[-1, -1].item()) == repr(expected)
    else:
        assert found is expected


def test_a_mean_is_rounded_once():
    states = [{"fc.weight": torch.full((2, 2), 1 + 2.0**-8 + step * 2.0**-30, dtype=torch.float64)} for step in (0, 1)]
    assert merged_by_both(states, dtype="bf16")["fc.weight"][0, 0].item() == 1 + 2.0**-7
    assert merged_by_both([{"fc.weight": filled(1e6)}] * 2, dtype="f16") is emad.LimitError


@pytest.mark.parametrize(
    "dtypes", [("int32", "int64"), ("int64", "float32"), ("float8_e4m3fn", "bfloat16"), ("complex64", "float32")]
)
def test_other_dtypes_do_not_mix(dtypes):
    assert merged_by_both([{"fc.table": filled(1, dtype, (4,))} for dtype in dtypes]) is emad.ManifestError


def test_tensors_that_only_the_newest_ties_get_a_mean_each():
    states = [{"a.weight": filled(1.0), "b.weight": filled(5.0)}, dict.fromkeys(("a.weight", "b.weight"), filled(3.0))]
    found = merged_by_both(states)
    assert (found["a.weight"][0, 0], found["b.weight"][0, 0]) == (2, 4)
    assert merged([{"model": state, "epoch": 1} for state in states], ".pt") is emad.ManifestError

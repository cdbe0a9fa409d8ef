"""The fingerprint in a state dict's `_metadata` is a stored format."""

import zlib
from collections import OrderedDict

import pytest
import torch
from emad._files import state_metadata

VALUES = torch.randn(6, 35, generator=torch.Generator().manual_seed(0))
TENSORS = {
    "matrix": VALUES,
    "transposed": VALUES.t(),
    "with an offset": VALUES[2:],
    "with gaps": VALUES[:, ::3],
    "three values": VALUES[0, :3],
    "scalar": VALUES[1, 1],
    "empty": torch.empty(0, 3),
    "NaN": torch.full((9,), torch.nan),
    "bfloat16": VALUES.bfloat16(),
    "float64": VALUES.double(),
    "parameter": torch.nn.Parameter(VALUES),
}


@pytest.mark.parametrize("tensor", TENSORS.values(), ids=TENSORS)
def test_extras_that_an_earlier_release_has_attached_are_found(tensor):
    sample = tensor.flatten()[:: max(1, tensor.numel() // 4)].tolist()
    extras = {"updates": 7, "fingerprint": zlib.crc32(repr(sample).encode())}
    assert state_metadata.attached({"emad": extras}, [tensor, torch.arange(3)]) == extras


def test_extras_are_ignored_once_the_tensors_have_been_overwritten():
    state = OrderedDict(weight=VALUES.clone())
    state_metadata.attach(state, {"updates": 7}, state.values())
    assert state_metadata.attached(state_metadata.metadata_of(state), state.values())["updates"] == 7
    state["weight"].add_(1)
    assert state_metadata.attached(state_metadata.metadata_of(state), state.values()) is None


@pytest.mark.parametrize("first_row", [0, 2])
def test_a_tensor_whose_storage_was_freed_is_an_error(first_row):
    tensor = VALUES.clone()[first_row:]
    tensor.untyped_storage().resize_(0)
    with pytest.raises(RuntimeError):
        state_metadata.attach(OrderedDict(), {}, [tensor])

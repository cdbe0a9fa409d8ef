"""Averages in the place of sharded weights, in one process."""

import torch
from emad._ranks.boxes import flat_boxes
from emad._ranks.held import Held
from emad._ranks.shard_values import overwriting


def test_a_flat_parameter_is_kept_once_for_all_tensors_in_it():
    flat = torch.arange(12.0)
    held = {
        name: Held(name, (4,), flat.dtype, False, flat_boxes((4,), 0, 4, 4 * index), lambda: flat)
        for index, name in enumerate("abc")
    }
    with overwriting(torch.nn.Module()) as lent:
        lent.put(held, {name: torch.full((4,), -1.0) for name in held})
        assert (flat == -1).all()
        assert sum(weights.numel() for _, weights in lent._raw) == flat.numel()
    assert torch.equal(flat, torch.arange(12.0))

"""Checks on each rank that updates leave out its flat shards of a frozen base, and still notice a write to them."""

import emad.torch
import torch
from stage_memory import replace_in_stages

MARK = 12345


def check_frozen_base(model, net, optimizer, step, gathered):
    """`net.base` is a frozen embedding of 40,000 rows. Inside `gathered()` the whole weights can be written."""

    def whole():
        with gathered():
            return [one.detach().clone() for one in net.parameters()]

    with gathered():
        net.base.weight.data[[1000, 21_000], 0] = MARK  # one for each rank
    expected = whole()
    promise = {"optimizer": optimizer, "non_blocking": True}
    with emad.torch.ModelEMA(model, schedule="constant:decay=0.5", name="frozen", **promise) as ema:
        # Gathering for a write touches the shards, so the updates that must not copy them run without it.
        for _ in range(5):
            ema.update(model)
            ema.flush()
        assert replace_in_stages(MARK, -MARK) > 0
        step()
        ema.update(model)
        ema.flush()
        assert replace_in_stages(MARK, MARK) == 0
        replace_in_stages(-MARK, MARK)
        torch._foreach_lerp_(expected, whole(), 0.5)
        ema.fence()
        with gathered():
            net.base.weight.data[30_000, 5] += 1
        for _ in range(3):
            step()
            ema.update(model)
            torch._foreach_lerp_(expected, whole(), 0.5)
        with ema.average_parameters(model):
            torch.testing.assert_close(whole(), expected)
